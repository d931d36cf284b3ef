"""The errors of a login."""

from __future__ import annotations


class SaslError(Exception):
    """The peer sent an invalid login message, or failed to authenticate.

    The conversation is over: begin a new one. The text holds no secret, and never says which part
    of a name and password was wrong.
    """
