"""Scans: iterators over entries or keys that are unaffected by concurrent changes.

A scan of a tree reads its head when it is created; see `_engine.scan_start`. If more may follow, it
pins a view, from which it reads the rest on demand. Each entry costs one step of a C iterator
(`itertools.chain` over `zip`); our code runs once per slice.
"""

from __future__ import annotations

from copy import copy
from itertools import chain
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from streambus_storage._keys import successor
from streambus_storage._merge import PlainSlice, Slice
from streambus_storage._read.live_entries import Scannable, live_entries
from streambus_storage._sstable.reader import LazyValue
from streambus_storage._tuples import NamedTuple
from streambus_storage.errors import ClosedError, StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


Pair = tuple[bytes, bytes]

FIRST_SLICE_ENTRIES = 16
"""Size of the first slice of a scan without a limit, because many callers stop early."""

Entry = TypeVar("Entry")
"""The items of a scan: pairs of key and value, or keys."""


class ReleaseHandle:
    """Runs a callback once, when `now` is called or this object is garbage-collected.

    Thread-safe: only one of several concurrent callers can pop the callback.
    """

    __slots__ = ("_callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = [callback]

    @property
    def done(self) -> bool:
        """Whether the callback has run."""
        return not self._callback

    def now(self) -> None:
        """Run the callback, unless it has already run."""
        try:
            callback = self._callback.pop()
        except IndexError, AttributeError:  # already run, or `__init__` was interrupted
            return
        callback()

    __del__ = now


class PinnedView(NamedTuple):
    """A snapshot held by one reader.

    Attributes:
        view: The view to read.
        release: Releases the view.
        check: Raises if the tree is closed.
        note: Called with the bounds of the key range read so far, for conflict detection.
    """

    view: Scannable
    release: ReleaseHandle
    check: Callable[[], None]
    note: Callable[[bytes, bytes], None] | None = None


ScanOptions = tuple[bool, int | None, bool, int]
"""The options of a scan: (reverse, limit, with values, skip).

The fields are: whether to scan in descending order; the maximum number of entries, or None; whether
values are needed (if not, large values are not read); and the length of the prefix to strip from
each key. A named tuple would add a twentieth to the time of a short scan.
"""


class Scan(Generic[Entry]):
    """An iterator over the entries of a range; also a context manager. Not thread-safe.

    An exhausted scan closes itself. Closing it early releases its memory and files at once. Further
    iteration then raises `ClosedError`; a running loop raises it at its next slice. Closing the
    tree has the same effect. After an error, further iteration raises the error again, so a failure
    is never mistaken for the end of the range.
    """

    __slots__ = ("_check", "_iterator", "_rest")

    def __init__(
        self,
        head: Slice | None,
        rest: Remainder | None,
        shape: ScanOptions,
        check: Callable[[], None],
    ) -> None:
        """Not for direct use; call `LSMTree.scan` or `LSMTree.keys` instead."""
        self._rest = rest
        self._check: Callable[[], None] | None = None
        self._iterator: Iterator[Entry]
        if head is None:
            assert rest is not None
            self._iterator = chain.from_iterable(rest)
        else:
            self._check = check  # called before the first entry: the tree may be closed by then
            first = _entries(head[0], head[1], shape)
            self._iterator = first if rest is None else chain(first, chain.from_iterable(rest))

    def __iter__(self) -> Iterator[Entry]:
        """Return the underlying C iterator, so that a for loop runs no Python code per entry."""
        if self._check is not None:
            self._check()
            self._check = None
        elif self._rest is not None:
            self._rest.check()
        return self._iterator

    def __next__(self) -> Entry:
        if self._check is not None:
            iter(self)
        try:
            return next(self._iterator)
        except StopIteration:
            if self._rest is not None:
                self._rest.check()  # an iterator that has raised looks exhausted
            raise

    def __enter__(self) -> Scan[Entry]:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the scan; further iteration raises `ClosedError`. Closing twice does nothing."""
        self._iterator = iter(())
        if self._rest is None:
            self._check = _raise_closed
        else:
            self._check = None
            self._rest.close()


def _raise_closed() -> None:
    raise ClosedError("the scan is closed")


class Remainder:
    """The part of a scan that is read on demand: an iterator of entry iterators, one per slice.

    It keeps the scan's view pinned. Nothing else is set up until the first slice is needed.
    """

    __slots__ = ("_error", "_release", "_shape", "_slices")

    def __init__(
        self, capture: PinnedView, start: bytes, stop: bytes, shape: ScanOptions, few: int
    ) -> None:
        """``few`` is the size of the first slice."""
        reverse, limit, with_values, _ = shape
        slices = live_slices(capture, start, stop, few, reverse=reverse, values=with_values)
        if limit is not None or capture.note is not None:
            slices = _apply_limit(slices, start, stop, shape, capture.note)
        self._slices = slices
        self._release = capture.release
        self._shape = shape
        self._error: StorageError | None = None

    def check(self) -> None:
        """Raise the error that ended the scan, if any."""
        if self._error is not None:
            raise copy(self._error)

    def close(self) -> None:
        """Release the view, and raise `ClosedError` from now on."""
        self._end(ClosedError("the scan is closed"))
        self._release.now()

    def _end(self, error: StorageError) -> None:
        """Raise copies of ``error`` from now on, and release the scan's sources.

        ``error`` itself must never be raised. Its frames would hold this object, and that cycle
        would keep merged tables on the disk until a garbage collection.
        """
        self._error = self._error or error
        self._slices = iter(())

    def __iter__(self) -> Remainder:
        return self

    def __next__(self) -> Iterator[Any]:
        self.check()
        try:
            keys, values = next(self._slices)
            if self._release.done:  # released data may be overwritten: it must not be read
                raise ClosedError("the scan is closed")
        except StopIteration:
            self._release.now()
            raise
        except StorageError as error:
            self._end(copy(error))
            raise
        except BaseException:  # a KeyboardInterrupt, say: the slices are lost
            self._end(ClosedError("the scan was interrupted"))
            raise
        return _entries(keys, values, self._shape)


def lazy_scan(capture: PinnedView, start: bytes, stop: bytes, shape: ScanOptions) -> Scan[Any]:
    """Return a scan of a pinned view, which reads nothing until it is iterated."""
    _, limit, _, _ = shape
    few = FIRST_SLICE_ENTRIES if limit is None else limit
    return Scan(None, Remainder(capture, start, stop, shape, few), shape, capture.check)


def _entries(keys: list[bytes], values: list[Any], shape: ScanOptions) -> Iterator[Any]:
    """Return an iterator over a slice."""
    reverse, _, with_values, prefix_length = shape
    if prefix_length:
        keys = [key[prefix_length:] for key in keys]
    if not with_values:
        return reversed(keys) if reverse else iter(keys)
    if reverse:
        return zip(reversed(keys), reversed(values))  # noqa: B905 - as below
    return zip(keys, values)  # noqa: B905 - columns of one slice; the keyword costs 0.3 µs


def _apply_limit(
    slices: Iterator[Slice],
    start: bytes,
    stop: bytes,
    shape: ScanOptions,
    note: Callable[[bytes, bytes], None] | None,
) -> Iterator[Slice]:
    """Yield slices until the scan's limit is reached, passing the range read so far to ``note``."""
    reverse, left, _, _ = shape
    if left == 0:
        return
    for keys, values in slices:
        if left is not None:
            if len(keys) > left:
                part = slice(-left, None) if reverse else slice(left)
                keys, values = keys[part], values[part]
            left -= len(keys)
        if note is not None:
            note(*((keys[0], stop) if reverse else (start, successor(keys[-1]))))
        yield keys, values
        if left == 0:
            return
    if note is not None:
        note(start, stop)


def live_slices(
    capture: PinnedView,
    start: bytes,
    stop: bytes,
    first_count: int = FIRST_SLICE_ENTRIES,
    *,
    reverse: bool,
    values: bool = True,
) -> Iterator[Slice]:
    """Yield slices of entries without tombstones. Large values are loaded if ``values`` is True."""
    check = capture.check
    if start >= stop:
        return
    check()
    for part in live_entries(capture.view, capture.release, start, stop, first_count, reverse):
        check()
        if type(part) is PlainSlice or not values:
            yield part
            continue
        pairs = list(zip(*part, strict=True))
        for key, value in reversed(pairs) if reverse else pairs:
            yield [key], [_read(value)]  # load large values lazily, one at a time
            check()


def _read(value: Any) -> bytes:
    data: bytes = value.read() if type(value) is LazyValue else value
    return data
