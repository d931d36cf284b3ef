"""The audit log: JSON lines, each sealed with a hash of the line and the previous hash.

A line ends with ``,"hash":"H"}``. H is the SHA-256, in hex, of the previous line's hash
concatenated with this line up to that comma. The first line of each file also has ``"follows"``,
the previous line's hash, so that a file can be checked alone. docs/formats/audit.md has an example.

An attacker who can write all lines can recompute every hash. So the cluster records the newest hash
of each broker, and `AuditReader` verifies that the chain reaches that hash.
"""

from __future__ import annotations

import json
from hashlib import sha256
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from streambus_protocol._messages.admin import AuditHead

AUDIT_START = "0" * 64
"""The initial hash of the chain."""
FORGOTTEN = "forgotten"
"""The audit event logged when old files are deleted; it names the oldest retained entry."""
_SEAL = b',"hash":"'
_SEAL_BYTES = len(_SEAL) + 64 + len(b'"}')


def seal_entry(entry: Mapping[str, Any], before: str) -> tuple[bytes, str]:
    """Encode an entry; return its newline-terminated line and its hash.

    Args:
        entry: Names and JSON values. Control characters are escaped.
        before: The hash of the previous entry.
    """
    body = json.dumps(entry, separators=(",", ":"), default=repr).encode()[:-1]
    seal = sha256(before.encode() + body).hexdigest()
    return b'%b%b%b"}\n' % (body, _SEAL, seal.encode()), seal


class AuditReader:
    """Reads one broker's audit log in order, and reports breaks in the hash chain.

    Attributes:
        number: The number of the last entry.
        seal: The hash of the last entry.
        problems: Sentences about entries that are missing, changed or out of order.
    """

    def __init__(self) -> None:
        self.number = 0
        self.seal = ""
        self.problems: list[str] = []
        self._kept_from = 1
        self._first = 0
        self._seals: dict[int, str] = {}
        self._heads: dict[int, str] = {}

    def expect(self, head: AuditHead) -> None:
        """Register an entry number and hash that `finish` must find in the log."""
        self._heads[head.number] = head.seal

    def read(self, lines: bytes) -> Iterator[dict[str, Any]]:
        """Yield the entries of complete lines, ignoring an unterminated last line."""
        for line in lines.splitlines(keepends=True):
            if line.endswith(b"\n"):
                entry = self._take(line[:-1])
                if entry is not None:
                    yield entry

    def _take(self, line: bytes) -> dict[str, Any] | None:
        body, seal = line[:-_SEAL_BYTES], line[-_SEAL_BYTES:]
        try:
            entry = json.loads(line)
            number = int(entry["number"])
            if not seal.startswith(_SEAL):
                raise ValueError("the line does not end with a hash")
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
            self.problems.append(f"the line after entry {self.number} is not a valid entry")
            return None
        found = seal[len(_SEAL) : -2].decode("ascii", "replace")
        before = self.seal or str(entry.get("follows", ""))
        self._check_place(number)
        in_order = number == self.number + 1 or not self.seal
        if in_order and sha256(before.encode() + body).hexdigest() != found:
            self.problems.append(f"entry {number} was changed, or the entry before it was")
        if not self._first:
            self._first = number
        if entry.get("event") == FORGOTTEN:
            self._kept_from = max(self._kept_from, int(entry.get("kept_from", 1)))
        if entry.get("event") == "missing" and not entry.get("new_directory"):
            self.problems.append(
                f"the log was cut or replaced before entry {number}: the cluster recorded a "
                f"different entry {entry.get('known')}"
            )
        if number in self._heads:
            self._seals[number] = found
        self.number, self.seal = number, found
        return dict(entry)

    def _check_place(self, number: int) -> None:
        if not self.seal or number == self.number + 1:
            return
        if number <= self.number:
            self.problems.append(f"entry {number} is out of order after entry {self.number}")
        else:
            self.problems.append(f"entries {self.number + 1} to {number - 1} are missing")

    def finish(self) -> list[str]:
        """Return all problems, once all lines were read."""
        problems = list(self.problems)
        if self._first > self._kept_from:
            problems.append(f"entries {self._kept_from} to {self._first - 1} are missing")
        for number, seal in sorted(self._heads.items()):
            if number > self.number:
                problems.append(
                    f"entries {self.number + 1} to {number} are missing: the cluster knows of them"
                )
            elif number >= self._first and self._seals.get(number) != seal:
                problems.append(f"entry {number} differs from the entry that the cluster recorded")
        return problems
