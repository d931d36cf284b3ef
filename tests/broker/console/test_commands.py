"""The command at the foot of a topic's page prints the page's records, or says that it does not."""

from __future__ import annotations

import html
import re
from typing import TYPE_CHECKING

import pytest

from tests.repository.test_command_guide import run_line

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.broker.console.conftest import ConsoleClient

PARTIAL = "without some conditions of the search"


@pytest.mark.parametrize(
    "line",
    [
        "",
        "partition = 1 and offset <= 20",
        "partition = 1 and offset <= 2000",
        "partition = 2 and offset = 7",
        "offset >= 35",
        "since 1797528600100 until 1797528600110",
        "until 1797528600030",
    ],
)
def test_the_command_prints_the_same_records(
    shop: EmbeddedBroker, site: ConsoleClient, line: str
) -> None:
    page = site.get("topic", name="orders", q=line)
    [command] = re.findall(r'<code id="command">(.*?)</code>', page.source)
    printed = run_line(f"{html.unescape(command)} -f '%p-%o '", shop.address).stdout.decode()
    assert sorted(printed.split()) == sorted(re.findall(r'data-at="(.*?)"', page.source)) != []
    assert PARTIAL not in page.text


@pytest.mark.parametrize("line", ["bob", "offset < 5", "partition = 1 or partition = 2"])
def test_a_command_that_cannot_search_reports_it(site: ConsoleClient, line: str) -> None:
    assert PARTIAL in site.get("topic", name="orders", q=line).text


def test_search_examples_are_valid_searches(site: ConsoleClient) -> None:
    examples = re.findall(r"<dt><code>(.*?)</code>", site.get("topic", name="orders").source)
    assert examples
    for example in map(html.unescape, examples):
        assert "search-error" not in site.get("topic", name="orders", q=example).source
