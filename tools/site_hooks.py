"""MkDocs hooks for links that point outside ``docs/``, which the site does not contain."""

import base64
import mimetypes
import re
from pathlib import Path
from typing import Any

_LINK = re.compile(r"(!?)\[([^\]]*)\]\(([^)#:\s]+)[^):\s]*\)")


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
