"""The README's charts, drawn from ``bench/results``.

``python -m bench.tables`` writes them. Their colours are legible on light and on dark pages: an
image cannot detect the site's theme.
"""

from __future__ import annotations

import math
from typing import Any
from xml.sax.saxutils import escape

from bench.setups import describe_setup
from bench.workloads.results import from_rows, offered_rate
from bench.workloads.shapes import HEADLINE_SHAPES, SHAPES, SYSTEMS
from bench.workloads.tables import describe_rounds, format_figure, format_range

_WIDTH, _LABEL, _GAP = 720, 150, 20
_PAR, _DOUBLING, _FACTOR_BAR_MAX = 490, 40, 170
"""The position of equal speed, the length of a factor of two, and the longest bar; in pixels."""
_OURS = "StreamBus"
_COLOURS = dict(zip(SYSTEMS, ("#8795a5", "#4c78a8", "#d9a21b", "#e8590c"), strict=True))
_DECADE, _THIN_ROW = 85, 12
"""The length of a factor of ten in latency, and the height of one system's row; in pixels."""
_PANEL_WIDTH, _PANEL_HEIGHT, _AXIS, _TICKS = 360, 140, 168, 4
_STYLE = """\
  <style>
    text { font: 500 13px system-ui, sans-serif; fill: #747c85 }
    .title { font-weight: 700 }
    .ours { fill: #e8590c }
    .others { fill: #8795a5 }
  </style>"""
"""The grey has the same contrast, 4.3 to 1, to white and to the usual dark background."""


def kafka_comparison(content: dict[str, Any]) -> str:
    """Draw every comparison with Kafka as a factor: wins to the right, losses to the left.

    Args:
        content: the programs suite's JSON.
    """
    y = _GAP
    lines = [
        f'  <text class="title" x="{_PAR - 8}" y="{y}" text-anchor="end">Kafka is faster</text>',
        f'  <text class="title" x="{_PAR + 8}" y="{y}">{_OURS} is faster</text>',
    ]
    for row in content["rows"]:
        if not row["baseline_name"].startswith("Kafka"):
            continue
        y += _GAP
        doublings = math.log2(row["ratio"]) * (-1 if row["unit"] == "µs" else 1)
        width = min(max(2, round(_DOUBLING * abs(doublings))), _FACTOR_BAR_MAX)
        kind, x = ("ours", _PAR) if doublings >= 0 else ("others", _PAR - width)
        label = row["what"] + (" (librdkafka tuned)" if "tuned" in row["baseline_name"] else "")
        factor = f"{2 ** abs(doublings):.1f} ×" + (" slower" if doublings < 0 else "")
        lines += [
            f'  <text x="0" y="{y + 4}">{escape(label)}</text>',
            f'  <rect class="{kind}" x="{x}" y="{y - 7}" width="{width}" height="14"/>',
            f'  <text x="{x + width + 8}" y="{y + 4}">{factor}</text>',
        ]
    note = (
        "Python programs, a call for each record; Kafka with confluent-kafka;"
        f" {content['machine']['cores']} cores; logarithmic"
    )
    return _render_svg("StreamBus beside Apache Kafka", lines, y + _GAP, note)


def workloads(content: dict[str, Any]) -> str:
    """Draw the latency of every system in every named shape.

    Args:
        content: the workloads suite's JSON.
    """
    title = "End-to-end latency in ms: p50 (solid) / p99 (pale). Shorter is better."
    lines, y = _legend(title)
    for name, systems in from_rows(content["rows"]).items():
        if name not in SHAPES:
            continue
        y += _THIN_ROW
        lines += [
            f'  <text class="title" x="0" y="{y + 14}">{name}</text>',
            _small_text(0, y + 28, f"{SHAPES[name].rate:,} records/s"),
        ]
        for system in SYSTEMS:
            y += _THIN_ROW
            if "p99" in (figures := systems.get(system, {})):
                lines += _latency_bar(name, system, figures, y)
    note = (
        f"Logarithmic from 1 ms. Clients and brokers share {content['machine']['cores']} cores."
        " StreamBus fsyncs; default Kafka does not."
    )
    return _render_svg(title, lines, y + _GAP, note)


def headline(content: dict[str, Any]) -> str:
    """Draw the p99 latency of four shapes; the last is StreamBus's largest loss against Kafka.

    Args:
        content: the workloads suite's JSON.
    """
    shapes = {
        name: {system: figures for system, figures in systems.items() if "p99" in figures}
        for name, systems in from_rows(content["rows"]).items()
        if name in SHAPES and "p99" in systems.get("kafka", {})
    }
    _, loss = max(
        (systems[ours]["p99"] / systems["kafka"]["p99"], name)
        for name, systems in shapes.items()
        for ours in systems.keys() & {"listener", "native"}
    )
    preferred = dict.fromkeys([*HEADLINE_SHAPES, *shapes])
    others = [name for name in preferred if name in shapes and name != loss]
    title = "End-to-end latency, p99 in ms. Shorter is better."
    lines, y = _legend(title)
    for index, name in enumerate([*others[:3], loss]):
        row, column = divmod(index, 2)
        lines += [
            f'  <g transform="translate({column * _PANEL_WIDTH} {y + row * _PANEL_HEIGHT})">',
            f'  <text class="title" y="30">{name}{" (the largest loss)" * (name == loss)}</text>',
            *_panel(name, shapes[name], content["rows"]),
            "  </g>",
        ]
    note = "StreamBus fsyncs; default Kafka does not. A bar with an arrow exceeds its axis."
    y += 2 * _PANEL_HEIGHT + _GAP
    for text in (describe_setup(content["machine"]), describe_rounds(content)):
        lines.append(_small_text(0, y, escape(text.replace("**", ""))))
        y += 14
    return _render_svg(title, lines, y, note)


def _panel(
    name: str, systems: dict[str, dict[str, float]], rows: list[dict[str, Any]]
) -> list[str]:
    """Draw one shape on a linear axis, which Kafka with fsync may exceed: it would hide losses."""
    shape = SHAPES[name]
    longest = max(each["p99"] for system, each in systems.items() if system != "kafka-fsync")
    steps = (digits * 10**power for power in range(9) for digits in (1, 2, 5))
    step = next(each for each in steps if each * _TICKS >= longest)
    facts = f"records/s: {shape.rate:,}; producers: {shape.producers}; brokers: {shape.brokers}"
    lines = [_small_text(0, 46, facts)]
    for tick in range(_TICKS + 1):
        x = 4 + tick * _AXIS // _TICKS
        lines += [
            f'  <path d="M{x} 53v68" stroke="#747c85" opacity="0.3"/>',
            _small_text(x - 3, 134, f"{tick * step:,}" + " ms" * (tick == _TICKS)),
        ]
    for index, system in enumerate(each for each in SYSTEMS if each in systems):
        figures, y = systems[system], 56 + 16 * index
        width = round(_AXIS * figures["p99"] / (step * _TICKS))
        width, tip = (_AXIS, 10) if width > _AXIS else (width, 0)
        label = format_figure(figures, "p99") + format_range(rows, name, system, "p99")
        if not offered_rate(name).met_by(figures["delivered"]):
            label += ", lags"
        lines += [
            f'  <path fill="{_COLOURS[system]}" d="M4 {y}h{width}l{tip} 6l{-tip} 6H4z"/>',
            _small_text(width + tip + 9, y + 10, label),
        ]
    return lines


def _legend(title: str) -> tuple[list[str], int]:
    """Draw a title and the colour of each system; also return where they end."""
    lines = [f'  <text class="title" x="0" y="{_GAP}">{title}</text>']
    x, y = 0, 2 * _GAP + 4
    for system, label in SYSTEMS.items():
        lines += [
            f'  <rect fill="{_COLOURS[system]}" x="{x}" y="{y - 10}" width="10" height="10"/>',
            f'  <text x="{x + 15}" y="{y}">{label}</text>',
        ]
        x += 7 * len(label) + 40
    return lines, y


def _latency_bar(shape: str, system: str, figures: dict[str, float], y: int) -> list[str]:
    p50, p99 = (max(2, round(_DECADE * math.log10(figures[name]))) for name in ("p50", "p99"))
    label = f"{format_figure(figures, 'p50')} / {format_figure(figures, 'p99')}"
    if not offered_rate(shape).met_by(figures["delivered"]):
        label += f", delivers {format_figure(figures, 'delivered')}/s"
    bar = f'  <rect fill="{_COLOURS[system]}" x="{_LABEL}" y="{y - 9}" height="10"'
    return [
        f'{bar} width="{p99}" opacity="0.4"/>',
        f'{bar} width="{p50}"/>',
        _small_text(_LABEL + p99 + 6, y, label),
    ]


def _small_text(x: int, y: int, text: str) -> str:
    return f'  <text x="{x}" y="{y}" style="font-size: 11px">{text}</text>'


def _render_svg(title: str, lines: list[str], y: int, note: str) -> str:
    """Add a note below content that ends at ``y``, and wrap both in the SVG frame."""
    lines.append(f'  <text x="0" y="{y + 8}">{escape(note)}</text>')
    height = y + 16
    size = f'viewBox="0 0 {_WIDTH} {height}" width="{_WIDTH}" height="{height}"'
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
            f"  <title>{escape(title)}</title>",
            _STYLE,
            *lines,
            "</svg>\n",
        ]
    )
