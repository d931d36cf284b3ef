"""The version of this distribution, read by the build and by the package root."""

__version__ = "0.11.0"

_ARCHIVED = "$Format:%H$"  # `git archive` substitutes the commit
COMMIT = "" if "$" in _ARCHIVED else _ARCHIVED[:8]  # a build from a clone replaces this line
