"""`streambus restore` neither splits a transaction nor gives up many records unasked."""

from __future__ import annotations

import asyncio
import json
import re
from typing import TYPE_CHECKING

import pytest

from streambus_broker.backup.plan import EXACT_LOOKBACK_MS
from streambus_broker.commands.backup import format_time
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from tests.broker.conftest import config_for
from tests.cluster.backup.test_backup_faults import create_on, roles
from tests.links.sites import TOPIC, Site
from tests.support.backups import ran
from tests.support.command_line import streambus
from tests.support.simulated_backups import URL

if TYPE_CHECKING:
    from pathlib import Path
    from typing import Any

OFFLINE_S = 30


def back_up(folder: Path, *, offline_at_first: bool = False) -> str:
    """Save a cluster that writes one record before a partition goes offline, and one after."""
    site = Site(0)

    async def program() -> None:
        async with site.connected():
            controller, doomed, _ = await roles(site)
            await create_on(site, TOPIC, controller)
            await create_on(site, "single", doomed)
            await site.write(b"before")
            if not offline_at_first:
                await site.admin.start_backup(URL)
            for _ in range(8):
                await site.write(b"each second has a moment", topic="single")
                await asyncio.sleep(1)
            site.kill(doomed)
            await asyncio.sleep(OFFLINE_S)
            await site.admin.start_backup(URL)
            await site.write(b"after")
            await asyncio.sleep(8)

    site.run(program)
    for name, content in site.bucket.objects.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
    return str(folder)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> str:
    return back_up(tmp_path_factory.mktemp("backup"))


def listed(url: str) -> Any:
    return json.loads(streambus("backup", "list", url, "-o", "json").stdout)


def records(broker: EmbeddedBroker) -> dict[str, int]:
    with Admin(broker.address) as admin:
        names = [each.name for each in admin.list_topics() if each.name.endswith(TOPIC)]
        return {name: admin.offsets(name)[0].latest for name in names}


def test_list_marks_inexact_restore_points(url: str) -> None:
    assert [each["is_exact"] for each in listed(url)] == [True, False]
    lines = streambus("backup", "list", url).stdout.splitlines()
    assert [b"inexact" in each for each in lines] == [False, True]


def test_the_operator_chooses_and_can_have_both(url: str, tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path)) as new:
        for flag in ("--dry-run", "--yes"):
            refused = streambus("restore", url, flag, address=new.address)
            assert refused.returncode == 1
        assert records(new) == {}
        choice = re.search(r"--inexact .* --at '(.+)' .* last 0:00:(\d\d)", refused.stderr.decode())
        assert choice is not None
        assert int(choice[2]) >= OFFLINE_S
        assert b"warning" not in ran(new, "restore", url, "--at", choice[1], "--yes").stdout
        later = ran(new, "restore", url, "--inexact", "--topic", "*", "--as", "later-*", "--yes")
        assert b"warning  a partition was offline" in later.stdout
        assert records(new) == {TOPIC: 1, f"later-{TOPIC}": 2}


def test_a_few_inexact_seconds_are_left_out_and_named(url: str) -> None:
    exact, inexact = listed(url)
    assert inexact["first_ms"] - exact["last_ms"] <= EXACT_LOOKBACK_MS, (
        "this seed leaves too long a gap"
    )
    command = ("restore", url, "--at", format_time(inexact["first_ms"]), "--dry-run")
    stepped = streambus(*command)
    assert stepped.returncode == 0
    assert (
        f"--inexact keeps them\nmoment   {format_time(exact['last_ms'])}" in stepped.stdout.decode()
    )
    kept = streambus(*command, "--inexact").stdout.decode()
    assert kept.startswith(f"moment   {format_time(inexact['first_ms'])}")


def test_backup_without_an_exact_restore_point_names_the_only_choice(tmp_path: Path) -> None:
    refused = streambus("restore", back_up(tmp_path, offline_at_first=True), "--dry-run")
    assert refused.returncode == 1
    assert b"no earlier restore point is exact: pass --inexact" in refused.stderr
