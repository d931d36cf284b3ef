"""The site's theme, in a browser."""

import shutil
import subprocess
import sys

import pytest
import yaml
from playwright.sync_api import sync_playwright

from tests.broker.console.chromium import CHROMIUM, FLAGS
from tests.repository.conftest import ROOT


@pytest.mark.skipif(not CHROMIUM, reason="no Chromium here: apt-get install chromium")
def test_sidebar_scrolls_only_to_an_entry_that_is_out_of_sight(tmp_path):
    config = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    (tmp_path / "mkdocs.yml").write_text(yaml.safe_dump(config | {"hooks": [], "plugins": []}))
    (docs := tmp_path / "docs").mkdir()
    for asset in (ROOT / "docs").glob("site.*"):
        shutil.copy(asset, docs)
    for number in range(40):
        (docs / f"{number:02}.md").write_text(f"# Page {number}")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "-q"], cwd=tmp_path, check=True)
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS) as browser,
    ):
        page = browser.new_page(viewport={"width": 1280, "height": 720})
        for name, is_scrolled in (("02", False), ("30", True)):
            page.goto((tmp_path / config["site_dir"] / f"{name}.html").as_uri())
            entry = page.locator("a.current[aria-expanded]")  # the theme's script has run
            assert 0 < entry.bounding_box()["y"] < 680
            top = page.locator(".wy-side-scroll").evaluate("each => each.scrollTop")
            assert bool(top) == is_scrolled
