"""The errors of a login."""

from __future__ import annotations


class SaslError(Exception):
    """The peer sent an invalid login message, or failed to authenticate.

    The conversation is over: begin a new one. The error message contains no secret, and never
    reveals whether the user name or the password was wrong.
    """
