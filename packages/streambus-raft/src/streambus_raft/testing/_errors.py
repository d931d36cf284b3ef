"""The failures that a simulation reports."""


class BreachError(AssertionError):
    """A node violated an invariant; the message names the invariant and the evidence."""


class StuckError(AssertionError):
    """The cluster did not converge after the last fault ended."""
