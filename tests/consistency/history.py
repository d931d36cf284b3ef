"""Checks what clients were told against what they read later. It uses no code of the product."""

from collections import Counter
from dataclasses import dataclass

from tests.support.history import CheckFailedError

VALUE_BYTES = 300


def require(condition, message):
    if not condition:
        raise CheckFailedError(message)


@dataclass
class Write:
    """Records that are stored together or not at all: one send, or one transaction.

    Attributes:
        writer: One producer. Its writes keep their order in each partition, even uncertain ones.
        values: The records' unique values.
        is_stored: What the writer knows; None if either outcome is possible.
    """

    writer: str
    values: list[bytes]
    is_stored: bool | None


class History:
    """All writes of a run, and the records that one reader received during the run."""

    def __init__(self):
        self.writes = []
        self._by_value = {}
        self._followed = {}

    def begin(self, writer, count=1, *, is_stored=None):
        """Add a write of ``count`` new values."""
        names = (f"{writer}/{len(self.writes)}/{each}" for each in range(count))
        write = Write(writer, [each.encode().ljust(VALUE_BYTES) for each in names], is_stored)
        self._by_value.update(dict.fromkeys(write.values, (len(self.writes), write)))
        self.writes.append(write)
        return write

    def follow(self, partition, value):
        """Add a record that was read during the run."""
        _, write = self._find(value)
        require(write.is_stored is not False, f"uncommitted read: {value.strip()}")
        self._followed.setdefault(partition, []).append(value)

    def check(self, logs):
        """Compare with the committed values of each partition at the end."""
        copies = Counter(value for log in logs.values() for value in log)
        for write in self.writes:
            found = [copies[each] for each in write.values]
            facts = f"{write.values[0].strip()} has {found} copies; reported: {write.is_stored}"
            require(max(found) <= 1, f"stored twice: {facts}")
            require(len(set(found)) == 1, f"torn transaction: {facts}")
            require(found[0] or not write.is_stored, f"lost write: {facts}")
            require(not found[0] or write.is_stored is not False, f"failed but stored: {facts}")
        for log in logs.values():
            last = {}
            for number, write in map(self._find, log):
                is_next = number >= last.get(write.writer, 0)
                require(is_next, f"out of order: {write.values[0].strip()}")
                last[write.writer] = number
        for partition, seen in self._followed.items():
            require(logs.get(partition, [])[: len(seen)] == seen, f"readers differ: {partition}")

    def _find(self, value):
        require(value in self._by_value, f"never written: {value.strip()}")
        return self._by_value[value]


class StoredOffset:
    """A group's offset: that of the last acknowledged commit, or of a later attempt."""

    def __init__(self, group):
        self._group = group
        self._possible = {0}

    def attempt(self, offset):
        self._possible.add(offset)

    def acknowledge(self, offset):
        self._possible = {offset}

    def check(self, offset):
        """Check an offset that was read; None or a negative number stands for no offset."""
        offset = max(offset or 0, 0)
        kind = "offset changed" if offset else "offset lost"
        message = f"{kind}: {self._group} has {offset}, not one of {sorted(self._possible)}"
        require(offset in self._possible, message)
