"""The status shows that the newest restore points are inexact, and the last exact point's age."""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import replace

import pytest

from streambus_broker.backup import coordinator, ledger
from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.repository import Repository
from streambus_broker.commands.backup import format_time, show_status
from streambus_broker.commands.output import Output
from streambus_broker.http.metrics.backup import backup_metrics
from streambus_client import BackupStatus
from tests.cluster.backup.test_backup_faults import create_on, roles
from tests.links.sites import TOPIC, Site
from tests.support.simulated_backups import URL, planned

AGE, EXACT_AGE = "streambus_backup_age_seconds", "streambus_backup_exact_age_seconds"
OFFLINE_S = 20


async def metrics(site: Site) -> dict[str, float]:
    broker = site.machines[(await roles(site))[0]].broker
    assert broker is not None
    return {each.name: each.samples[0].value for each in backup_metrics(broker)}


@pytest.mark.parametrize("has_exact_moment", [True, False])
def test_status_and_metric_follow_an_offline_partition(
    has_exact_moment: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (coordinator, ledger):  # the last exact moment lies before the last standing
        monkeypatch.setattr(module, "STANDING_EVERY", 2)
    site = Site(0)

    async def is_inexact_since(exact_ms: int | None) -> None:
        status, found = await site.admin.backup_status(), await metrics(site)
        assert (status.is_exact, status.exact_ms, status.problem) == (False, exact_ms, None)
        assert found[AGE] < 15
        assert found[EXACT_AGE] > OFFLINE_S

    async def program() -> None:
        async with site.connected():
            controller, doomed, _ = await roles(site)
            await create_on(site, TOPIC, doomed)
            if has_exact_moment:
                await site.admin.start_backup(URL)
                await asyncio.sleep(8)
            site.kill(doomed)
            await asyncio.sleep(5)
            await site.admin.start_backup(URL)
            await asyncio.sleep(OFFLINE_S + 5)
            plan = await planned(Repository(URL, site.bucket, None), NEWEST_MS)
            exact_ms = plan.exact_ms if has_exact_moment else None
            await is_inexact_since(exact_ms)

            site.kill(controller)  # the next controller knows it from the bucket alone
            site.start(controller)
            await asyncio.sleep(12)
            await is_inexact_since(exact_ms)

            site.start(doomed)
            await asyncio.sleep(10)
            status, found = await site.admin.backup_status(), await metrics(site)
            assert status.is_exact
            assert status.exact_ms == status.last_ms
            assert found[EXACT_AGE] == found[AGE]

    site.run(program)


def test_command_names_the_last_exact_restore_point(capfd: pytest.CaptureFixture[str]) -> None:
    def shown(status: BackupStatus, output: Output = Output.table) -> str:
        show_status(status, output)
        return capfd.readouterr().out

    now_ms = int(time.time() * 1000)
    exact = BackupStatus(URL, None, 1000, now_ms, None, None, {}, None, now_ms, True)
    assert "exact" not in shown(exact)
    assert "exact" not in shown(replace(exact, exact_ms=None, is_exact=None))  # an older broker

    inexact = replace(exact, exact_ms=now_ms - 3_600_000, is_exact=False)
    assert f"exact     {format_time(inexact.exact_ms)}, 1:0" in shown(inexact)
    assert "--inexact" in shown(inexact)
    assert "exact     no restore point\n" in shown(replace(inexact, exact_ms=None))
    fields = json.loads(shown(inexact, Output.json))
    assert (fields["is_exact"], fields["exact_ms"]) == (False, inexact.exact_ms)
