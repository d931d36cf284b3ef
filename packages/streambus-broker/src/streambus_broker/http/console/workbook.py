"""Writes a spreadsheet (XLSX) in which every cell is text. Pure.

CSV cannot do this: spreadsheet programs run a field that begins with ``=``, drop leading zeros, and
round long numbers, whether or not the field is quoted.

Source: ECMA-376, SpreadsheetML with inline strings.
"""

from __future__ import annotations

import io
import re
import zipfile
from html import escape
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

CELL_UNITS_MAX = 32_767
"""Excel's limit for one cell, in UTF-16 code units."""
_NEEDS_ESCAPE = re.compile(
    "[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]|_(?=x[0-9a-fA-F]{4}_)"
)
"""Characters that XML cannot hold, and text that would be mistaken for their escape."""
_ROOT = "http://schemas.openxmlformats.org"
_MAIN = f'xmlns="{_ROOT}/spreadsheetml/2006/main"'
_RELATION = f"{_ROOT}/officeDocument/2006/relationships"
_TYPE = "application/vnd.openxmlformats-officedocument.spreadsheetml"
MEDIA_TYPE = f"{_TYPE}.sheet"
_DECLARATION = '<?xml version="1.0" encoding="UTF-8" standalone="yes"?>\n'
_SHEET = "worksheets/sheet1.xml"


def _relationships(targets: Mapping[str, str]) -> str:
    listed = "".join(
        f'<Relationship Id="{kind}" Type="{_RELATION}/{kind}" Target="{target}"/>'
        for kind, target in targets.items()
    )
    return f'<Relationships xmlns="{_ROOT}/package/2006/relationships">{listed}</Relationships>'


_PARTS = {
    "[Content_Types].xml": (
        f'<Types xmlns="{_ROOT}/package/2006/content-types"><Default Extension="rels"'
        ' ContentType="application/vnd.openxmlformats-package.relationships+xml"/>'
        f'<Override PartName="/xl/workbook.xml" ContentType="{_TYPE}.sheet.main+xml"/>'
        f'<Override PartName="/xl/{_SHEET}" ContentType="{_TYPE}.worksheet+xml"/>'
        f'<Override PartName="/xl/styles.xml" ContentType="{_TYPE}.styles+xml"/></Types>'
    ),
    "_rels/.rels": _relationships({"officeDocument": "xl/workbook.xml"}),
    "xl/_rels/workbook.xml.rels": _relationships({"worksheet": _SHEET, "styles": "styles.xml"}),
    "xl/workbook.xml": (
        f'<workbook {_MAIN} xmlns:r="{_RELATION}"><sheets>'
        '<sheet name="Records" sheetId="1" r:id="worksheet"/></sheets></workbook>'
    ),
    # Style 1 has the number format 49, "Text", so that a cell stays text when it is edited.
    "xl/styles.xml": (
        f'<styleSheet {_MAIN}><fonts count="1"><font><sz val="11"/><name val="Calibri"/></font>'
        '</fonts><fills count="1"><fill><patternFill patternType="none"/></fill></fills>'
        '<borders count="1"><border/></borders><cellStyleXfs count="1"><xf/></cellStyleXfs>'
        '<cellXfs count="2"><xf xfId="0"/><xf numFmtId="49" xfId="0" applyNumberFormat="1"/>'
        '</cellXfs><cellStyles count="1"><cellStyle name="Normal" xfId="0" builtinId="0"/>'
        "</cellStyles></styleSheet>"
    ),
}


def fit_cell(text: str) -> str:
    """Truncate a text to the size of a cell."""
    units = text[: CELL_UNITS_MAX + 1].encode("utf-16-le", "surrogatepass")
    if len(units) <= 2 * CELL_UNITS_MAX:
        return text
    return units[: 2 * CELL_UNITS_MAX].decode("utf-16-le", "ignore")


def encode_row(cells: Iterable[str]) -> bytes:
    """Encode up to 26 texts that fit their cells. Zero bytes stand for the row's number."""
    encoded = "".join(
        f'<c r="{chr(column)}\0" s="1" t="inlineStr">'
        f'<is><t xml:space="preserve">{_escape(text)}</t></is></c>'
        for column, text in enumerate(cells, ord("A"))
        if text
    )
    return f'<row r="\0">{encoded}</row>'.encode()


def _escape(text: str) -> str:
    markup = escape(text, quote=False).replace("\r", "&#13;")  # a parser would drop it
    return _NEEDS_ESCAPE.sub(lambda found: f"_x{ord(found[0]):04X}_", markup)


def build_workbook(columns: Mapping[str, int], rows: Iterable[bytes]) -> bytes:
    """Build a file with one sheet.

    Args:
        columns: The heading of each column, with its width in characters.
        rows: The results of `encode_row`.
    """
    widths = "".join(
        f'<col min="{number}" max="{number}" width="{width}" customWidth="1"/>'
        for number, width in enumerate(columns.values(), 1)
    )
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        for name, text in _PARTS.items():
            archive.writestr(name, _DECLARATION + text)
        with archive.open(f"xl/{_SHEET}", "w") as sheet:
            head = f"{_DECLARATION}<worksheet {_MAIN}><cols>{widths}</cols><sheetData>"
            sheet.write(head.encode())
            for number, row in enumerate((encode_row(columns), *rows), 1):
                sheet.write(row.replace(b"\0", b"%d" % number))
            sheet.write(b"</sheetData></worksheet>")
    return file.getvalue()
