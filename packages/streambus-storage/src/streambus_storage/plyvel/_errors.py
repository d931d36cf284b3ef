"""Plyvel's exception classes, and the translation of storage errors into them."""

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
    """The base class of errors other than an invalid argument or a closed database.

    Its ``__cause__`` is the underlying `StorageError`.
    """


class IOError(Error, OSError):  # noqa: A001 - plyvel's name
    """A file operation failed, or another process has the database open."""


class CorruptionError(Error):
    """A file is corrupt. `repair_db` salvages the readable data."""


class IteratorInvalidError(Error):
    """A raw iterator is not on an entry."""


def translate_errors(function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that it raises plyvel's errors. TypeError and ValueError pass through."""

    @functools.wraps(function)
    def calling(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except TypeError, ValueError:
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
