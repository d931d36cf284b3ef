"""A former source silently kept records that an unclean election had replaced in its copy."""

from __future__ import annotations

import asyncio

from streambus_client import TopicPartition
from tests.cluster.backup.test_backup_faults import roles
from tests.links.sites import COMPACTED, LINK, TOPIC, Site, create_linked_topic, two_sites
from tests.links.test_following import stopped


@two_sites(1, 3)
async def test_the_promoted_copy_has_lost_a_common_record(east: Site, west: Site) -> None:
    await create_linked_topic(east, west, b"a")
    _controller, leader, follower = await roles(west)
    await west.admin.alter_topic(TOPIC, config={"min_insync_replicas": 1})
    await west.admin.reassign({TopicPartition(TOPIC, 0): (leader, follower)})
    await asyncio.sleep(3)
    west.kill(follower)
    await east.write(b"lost")
    await asyncio.sleep(5)
    await west.caught_up()
    await west.admin.promote_link(LINK, now=True)
    west.kill(leader)
    west.start(follower)
    await asyncio.sleep(5)
    await west.admin.elect_leaders(unclean=True)
    await west.write(b"other", b"more")
    await east.admin.reverse_link(LINK, west.address)
    await stopped(east, "has lost records")
    assert await east.values() == [b"a", b"lost"]


@two_sites()
async def test_compacted_batch_is_not_a_loss(east: Site, west: Site) -> None:
    await create_linked_topic(east, west)
    keys = (b"superseded", b"kept")
    await asyncio.gather(*(east.write(b"old", key=key) for key in keys))  # one batch
    await west.admin.promote_link(LINK)
    await west.admin.alter_topic(TOPIC, config=COMPACTED)
    await west.write(b"new", key=b"superseded")
    await asyncio.sleep(3)
    await east.admin.reverse_link(LINK, west.address)
    await east.caught_up()
    await asyncio.sleep(3)
    assert await east.values() == await west.values() == [b"old", b"new"]
