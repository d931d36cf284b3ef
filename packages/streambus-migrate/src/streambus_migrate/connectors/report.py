"""Show converted connectors: as a file for ``streambus connect``, and as a summary."""

from __future__ import annotations

from typing import TYPE_CHECKING

import tomli_w

from streambus_migrate.config.conversion import Conversion, printable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_migrate.connectors.draft import Draft


def as_conversion(draft: Draft) -> tuple[str, Conversion]:
    """The input of `config.report`. A connector that stays has no settings."""
    settings = {} if draft.refusals else draft.settings
    return draft.connector.origin, Conversion(draft.kind, draft.name, draft.findings, settings)


def summary(draft: Draft) -> list[str]:
    """The verdict, and a line for each thing that the user must know or do."""
    verdict = "stays on Kafka Connect" if draft.refusals else f"is now {draft.kind}s.{draft.name}"
    lines = [f"{draft.connector.name or draft.connector.origin} {verdict}"]
    lines += [f"  {it.key}: {it.reason}" for it in draft.refusals or draft.findings if it.fate.lost]
    if not draft.refusals:
        lines += [f"  note: {each.reason}" for each in draft.notes]
        lines += [f"  set {name} to {content}" for name, content in draft.variables.items()]
        if draft.kind == "source":
            lines.append("  Kafka's consumers now need isolation.level=read_committed")
            if "initial_position" not in draft.settings:
                lines.append(
                    "  no position was copied; stop the old connector, and use --positions"
                )
    return list(map(printable, lines))


def as_toml(drafts: Sequence[Draft]) -> str:
    """Each converted connector, below its summary."""
    parts = ["# Converted from Kafka Connect. Next: streambus connect check FILE\n"]
    for draft in drafts:
        document = {} if draft.refusals else {f"{draft.kind}s": {draft.name: draft.settings}}
        parts.append("".join(f"# {line}\n" for line in summary(draft)) + tomli_w.dumps(document))
    return "\n".join(parts)
