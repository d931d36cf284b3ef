"""The errors of plyvel, for the module `plyvel`, and how ours become theirs."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from streambus_storage import errors as _errors
from streambus_storage.errors import ClosedError, LockedError, StorageError, StorageIOError

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")
T = TypeVar("T")


class Error(Exception):
    """Something went wrong that is neither a wrong argument nor a closed database.

    Its ``__cause__`` is the `StorageError` with the facts.
    """


class IOError(Error, OSError):  # noqa: A001 - plyvel's name
    """The system refused, or another process has the database open."""


class CorruptionError(Error):
    """A file is damaged. `repair_db` saves what can be read."""


class IteratorInvalidError(Error):
    """A raw iterator is at no entry."""


def with_their_errors(function: Callable[P, T]) -> Callable[P, T]:
    """Make a function raise plyvel's errors. TypeError and ValueError are the same in both."""

    @functools.wraps(function)
    def calling(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except (TypeError, ValueError):
            raise
        except ClosedError as exc:
            raise RuntimeError(str(exc)) from exc
        except _errors.CorruptionError as exc:
            raise CorruptionError(str(exc)) from exc
        except (StorageIOError, LockedError) as exc:
            raise IOError(str(exc)) from exc
        except StorageError as exc:
            raise Error(str(exc)) from exc

    return calling
