"""MkDocs hooks that fit the repository's pages to the site: its menu, and outside links."""

import base64
import mimetypes
import re
from pathlib import Path
from typing import Any

_ITEM = re.compile(r"^- (?:\*\*(.+?):\*\*)?(.*(?:\n  .*)*)", re.MULTILINE)
_LINK = re.compile(r"(!?)\[([^\]]*)\]\(([^)#:\s]+)[^):\s]*\)")


def menu(index: str) -> list[dict[str, Any]]:
    """Build MkDocs' ``nav`` from the index's lists. An item with a bold title is a submenu."""
    sections = []
    for section in index.split("\n## ")[1:]:
        entries: list[dict[str, Any]] = []
        for title, item in _ITEM.findall(section):
            pages = [{text: path} for _, text, path in _LINK.findall(item)]
            entries += [{title: pages}] if title else pages
        sections.append({section.partition("\n")[0]: entries})
    return [{"Contents": "README.md"}, *sections]


def on_config(config: Any) -> None:
    """Give the site the order of ``docs/README.md``."""
    config.nav = menu(Path(config.docs_dir, "README.md").read_text(encoding="utf-8"))


def on_page_markdown(markdown: str, *, page: Any, config: Any, **_: Any) -> str:
    """Embed outside images, and replace links to outside files or folders by their paths."""
    docs = Path(config.docs_dir).resolve()

    def replace(link: re.Match[str]) -> str:
        is_image, text, path = link.groups()
        target = (Path(page.file.abs_src_path).parent / path).resolve()
        if not target.exists() or (target.is_file() and target.is_relative_to(docs)):
            return link[0]
        if is_image:
            data = base64.b64encode(target.read_bytes()).decode()
            return f"![{text}](data:{mimetypes.guess_type(target)[0]};base64,{data})"
        return f"{text} (`{target.relative_to(docs.parent)}`)"

    return _LINK.sub(replace, markdown)
