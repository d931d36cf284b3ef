"""The audit log: JSON lines, each sealed with a hash of the line and the previous hash.

A line ends with ``,"hash":"H"}``. H is the SHA-256, in hex, of the previous line's hash
concatenated with this line up to that comma. The first line of each file also has ``"follows"``,
the previous line's hash, so that a file can be checked alone. docs/formats/audit.md has an example.

An attacker who can write all lines can recompute every hash. So the cluster records the newest hash
of each broker, and `AuditReader` verifies that the chain reaches that hash.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from streambus_protocol._messages.admin import AuditHead

AUDIT_START = "0" * 64
"""The initial hash of the chain."""
FORGOTTEN = "forgotten"
"""The audit event logged when old files are deleted; it names the oldest retained entry."""
_HASH_PREFIX = b',"hash":"'
_HASH_FIELD_BYTES = len(_HASH_PREFIX) + 64 + len(b'"}')


def _chain_hash(before: str, body: bytes) -> str:
    from hashlib import sha256  # loads OpenSSL, which a client without TLS does not need

    return sha256(before.encode() + body).hexdigest()


def seal_entry(entry: Mapping[str, Any], before: str) -> tuple[bytes, str]:
    """Encode an entry; return its newline-terminated line and its hash.

    Args:
        entry: Names and JSON values. Control characters are escaped.
        before: The hash of the previous entry.
    """
    body = json.dumps(entry, separators=(",", ":"), default=repr).encode()[:-1]
    digest = _chain_hash(before, body)
    return b'%b%b%b"}\n' % (body, _HASH_PREFIX, digest.encode()), digest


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
        self._first_retained = 1
        self._first = 0
        self._found_hashes: dict[int, str] = {}
        self._expected_hashes: dict[int, str] = {}

    def expect(self, head: AuditHead) -> None:
        """Register an entry number and hash that `finish` must find in the log."""
        self._expected_hashes[head.number] = head.seal

    def read(self, lines: bytes) -> Iterator[dict[str, Any]]:
        """Yield the entries of complete lines, ignoring an unterminated last line."""
        for line in lines.splitlines(keepends=True):
            if line.endswith(b"\n"):
                entry = self._read_line(line[:-1])
                if entry is not None:
                    yield entry

    def _read_line(self, line: bytes) -> dict[str, Any] | None:
        body, hash_field = line[:-_HASH_FIELD_BYTES], line[-_HASH_FIELD_BYTES:]
        try:
            entry = json.loads(line)
            number = int(entry["number"])
            if not hash_field.startswith(_HASH_PREFIX):
                raise ValueError("the line does not end with a hash")
        except ValueError, KeyError, TypeError, OverflowError, RecursionError:
            self.problems.append(f"the line after entry {self.number} is not a valid entry")
            return None
        found = hash_field[len(_HASH_PREFIX) : -2].decode("ascii", "replace")
        previous_hash = self.seal or str(entry.get("follows", ""))
        self._check_sequence(number)
        in_order = number == self.number + 1 or not self.seal
        if in_order and _chain_hash(previous_hash, body) != found:
            self.problems.append(f"entry {number} was changed, or the entry before it was")
        if not self._first:
            self._first = number
        if entry.get("event") == FORGOTTEN:
            self._first_retained = max(self._first_retained, int(entry.get("kept_from", 1)))
        if entry.get("event") == "missing" and not entry.get("new_directory"):
            self.problems.append(
                f"the log was cut or replaced before entry {number}: the cluster recorded a "
                f"different entry {entry.get('known')}"
            )
        if number in self._expected_hashes:
            self._found_hashes[number] = found
        self.number, self.seal = number, found
        return dict(entry)

    def _check_sequence(self, number: int) -> None:
        if not self.seal or number == self.number + 1:
            return
        if number <= self.number:
            self.problems.append(f"entry {number} is out of order after entry {self.number}")
        else:
            self.problems.append(f"entries {self.number + 1} to {number - 1} are missing")

    def finish(self) -> list[str]:
        """Return all problems, once all lines were read."""
        problems = list(self.problems)
        if self._first > self._first_retained:
            problems.append(f"entries {self._first_retained} to {self._first - 1} are missing")
        for number, digest in sorted(self._expected_hashes.items()):
            if number > self.number:
                problems.append(
                    f"entries {self.number + 1} to {number} are missing: the cluster knows of them"
                )
            elif number >= self._first and self._found_hashes.get(number) != digest:
                problems.append(f"entry {number} differs from the entry that the cluster recorded")
        return problems
