"""Splits CSV input into rows, and each row into key and value. Performs no I/O.

The ``csv`` module decides whether a line end is within a quoted field. The row itself is not
rewritten: the record contains the row's original bytes, without the line end (LF, CRLF or CR).
Blank lines and Excel's ``sep=`` line are not rows.
"""

from __future__ import annotations

import contextlib
import csv
import re

from streambus_client._cli._lines import LINE_BYTES_MAX, Lines, LineSplitter

_DELIMITERS = frozenset(b",;\t|")
_QUOTED_TEXT = re.compile(rb'(?<![^,;\t| ])"(?:[^"]|"")*+(?:"|$)')
_LONE_CR = re.compile(rb"\r(?!\n)")
_MARKED_CR = b"\r\r\n"
"""The internal replacement for a CR line ending, so that splitting at LF also splits there.

The replacement is unambiguous: afterwards, no other line ends with two CRs.
"""
_EXCEL_HINT = re.compile(rb"sep=(.)")
_QUOTED = re.compile(rb'"(?:[^"]|"")*+"')


class QuoteError(ValueError):
    """A CSV row has invalid or ambiguous quoting, so its end cannot be determined.

    Attributes:
        number: The line in which the row starts, from 1.
    """

    def __init__(self, number: int, problem: str = "a quote is opened and not closed") -> None:
        super().__init__(problem)
        self.number = number


class RowSplitter:
    """Splits chunks of a CSV file into rows.

    A quote opens a field only at the start of a row, after the key, or after the file's delimiter.
    A ``sep=`` line names that delimiter. Otherwise the delimiter is inferred from the rows: comma,
    semicolon, tab or vertical bar. A row is refused if its end depends on which of several possible
    delimiters is used.

    After an invalid row, the rows before it are returned, and the next call raises.

    Args:
        key_separator: The bytes between key and value, if rows have keys.
    """

    def __init__(self, key_separator: bytes | None = None) -> None:
        csv.field_size_limit(max(csv.field_size_limit(), 2 * LINE_BYTES_MAX))
        self._key_separator = key_separator
        self._lines = LineSplitter()
        self._pending_cr = b""  # a CR at the end of a chunk: its LF may follow
        self._row = bytearray()  # the lines so far of a row with an open quote
        self._row_start_line = 1
        self._delimiters = _DELIMITERS  # the remaining candidates
        self._is_declared = False
        self._error: QuoteError | None = None

    def feed(self, chunk: bytes) -> Lines:
        """Consume a chunk of input, and return the rows that are now complete.

        Raises:
            QuoteError: An earlier chunk had an invalid row.
        """
        self.check()
        data = self._pending_cr + chunk
        self._pending_cr = b"\r" if data.endswith(b"\r") else b""
        return self._rows(self._lines.feed(_LONE_CR.sub(_MARKED_CR, data.removesuffix(b"\r"))))

    def end(self) -> tuple[Lines, Lines]:
        """Finish the input; return the remaining terminated rows, and any unterminated last row.

        Raises:
            QuoteError: A row is invalid, or the input ends within quotes.
        """
        terminated = self.feed(b"\n" if self._pending_cr else b"")
        self.check()
        unterminated = self._rows(self._lines.finish())
        self.check()
        if self._row:
            raise QuoteError(self._row_start_line)
        return terminated, unterminated

    def check(self) -> None:
        """Raise the `QuoteError` of an invalid row, if there was one."""
        if self._error is not None:
            raise self._error

    def _rows(self, lines: Lines) -> Lines:
        numbers: list[int] = []
        rows: list[bytes] = []
        try:
            if lines.too_long and self._row:
                raise QuoteError(self._row_start_line)
            for number, line in zip(lines.numbers, lines.texts, strict=True):
                if number == 1 and (hint := _EXCEL_HINT.fullmatch(line.rstrip(b"\r"))):
                    self._delimiters, self._is_declared = frozenset(hint[1]), True
                elif row := self._add_line(number, line):
                    numbers.append(self._row_start_line)
                    rows.append(row)
        except QuoteError as error:
            self._error = error
        return Lines(numbers, rows, lines.too_long)

    def _add_line(self, number: int, line: bytes) -> bytes:
        """Add a line; return the completed row, or empty bytes if the row continues."""
        if not self._row:
            self._row_start_line = number
            self._narrow_delimiters(line)
        if self._ends_in_quotes(number, line):
            self._row += line + b"\n"
            if len(self._row) > LINE_BYTES_MAX:
                raise QuoteError(self._row_start_line)
            return b""
        if self._row:
            line = (bytes(self._row) + line).replace(_MARKED_CR, b"\r")
            self._row.clear()
        return line.rstrip(b"\r")

    def _narrow_delimiters(self, line: bytes) -> None:
        """Use a row's first line to rule out candidate delimiters.

        A title line may contain no delimiter at all.
        """
        if not self._is_declared:
            outside = _QUOTED_TEXT.sub(b"", line) if b'"' in line else line
            shared = [each for each in self._delimiters if each in outside]
            found = shared or [each for each in _DELIMITERS if each in outside]
            self._delimiters = frozenset(found) or self._delimiters

    def _ends_in_quotes(self, number: int, line: bytes) -> bool:
        in_quotes, key_end = bool(self._row), self._key_separator
        if b'"' not in line:
            return in_quotes
        verdicts = set()
        for delimiter in self._delimiters:
            mark = bytes([delimiter])
            fields = line if key_end is None or b'"' in key_end else line.replace(key_end, mark, 1)
            with contextlib.suppress(csv.Error):
                verdicts.add(_has_open_quote(fields, mark, in_quotes=in_quotes))
        if len(verdicts) == 1:
            return verdicts.pop()
        names = " or ".join(repr(chr(each)) for each in sorted(self._delimiters))
        problem = (
            f"the row's end depends on the delimiter, which may be {names}; name it in a first"
            " line such as sep=;"
            if verdicts
            else f"a quote is opened, and line {number} has text after the closing quote;"
            ' write a quote within a quoted field as ""'
        )
        raise QuoteError(self._row_start_line, problem)


def _has_open_quote(line: bytes, delimiter: bytes, *, in_quotes: bool) -> bool:
    """Whether a line ends within a quoted field.

    Raises:
        csv.Error: A field of several lines has text after its closing quote.
    """
    # Latin-1 maps bytes to characters one to one, so any ASCII-based encoding works.
    commas = bytes.maketrans(b"," + delimiter, b"_,")
    text = '"' * in_quotes + line.translate(commas, b" \r".replace(delimiter, b"")).decode(
        "latin-1"
    )
    # The reader takes the second line only if a quoted field is still open. It is strict for a row
    # of several lines, where a stray quote would join rows.
    reader = csv.reader((text, '"'), strict=in_quotes)
    next(reader)
    return reader.line_num > 1


def split_row(row: bytes, separator: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a row after its first field, like ``partition``; a quoted key loses its quotes."""
    quoted = _QUOTED.match(row)
    if quoted is None:
        return row.partition(separator)
    more, found, value = row[quoted.end() :].partition(separator)
    if more or not found:  # the quoted field is not the whole key
        return quoted[0] + more, found, value
    (key,) = next(csv.reader((quoted[0].decode("latin-1"),)))
    return key.encode("latin-1"), found, value
