"""The additional faults of a combined run: lost files, full and slow disks, unequal flags."""

import asyncio

from tests.cluster import losses
from tests.cluster.nemesis import Nemesis

_DESTRUCTIVE_DEFAULTS = {
    "default_retention_ms": (1,),
    "default_retention_bytes": (1,),
    "default_cleanup_policy": ("compact",),
    "default_min_insync_replicas": (1,),
    "default_max_message_bytes": (1024,),
}
_LOCAL_FLAGS = {
    "broker_timeout_ms": (400, 3000),
    "replica_lag_ms_max": (300, 3000),
    "transaction_timeout_ms": (1000, 4000),
    "memtable_bytes": (1 << 16, 1 << 20),
    "disk_free_bytes_min": (0, 1 << 20),
}
_LASTING = (
    "pair", "one way", "bridge", "tail", "lag", "no route", "slow", "pause", "kill",
    "disk fails", "disk full", "slow disk", "unequal flags",
)  # fmt: skip


class CombinedNemesis(Nemesis):
    """Takes the arguments of `Nemesis`, after the hosts of the link's target cluster."""

    def __init__(self, target, *arguments):
        super().__init__(*arguments)
        self._target = target
        random, hosts = self._random, self.hosts.all
        # One fewer than min_insync_replicas; each loses from one tree only.
        chosen = random.sample(hosts, self.shape.replication_factor // 2)
        self._losing = {host: random.choice(("data", "meta")) for host in chosen}
        self._images = {host: [] for host in chosen}
        self._keeps_defaults = random.choice(hosts[: self.shape.voters])
        self._wrong_clock = hosts[self.simulation.seed % len(hosts)]
        self.hosts.rebuilding = chosen[0]  # no other fault may destroy a disk

    async def begin(self):
        """Wait until the cluster works, and can notice a lost disk."""
        assert await self._until(self._storages_are_known, 10), "the voters do not know each other"
        self._take_images()
        await self._next_acknowledged(2.0)

    async def lose_from_majority(self):
        """Brokers that lagged or lost data return first, and form a majority."""
        self.simulation.happened("worst order of starts")
        sound = [each for each in self.hosts.all if each not in self._losing]
        lagging = self._random.choice(sound)
        self._kill_now(lagging, power_loss=False)
        for _ in range(2):
            await self._next_acknowledged(1.5)
        for host in self.hosts.all:
            self._kill_now(host, power_loss=False)
        for host in self._losing:
            self._lose(host, losses.UNDETECTABLE)
        for host in (lagging, *self._losing):
            self.hosts.start(host)
        await self._next_acknowledged(1.5 + self.shape.session_ms / 1000)
        for host in sound:
            await self._restart_killed(host, 0.0)

    async def begin_lasting_faults(self):
        """Inject a few faults that leave most brokers running, and so are hard to see."""
        for kind in self._random.choices(_LASTING, k=self._random.randint(1, 3)):
            await self._inject(kind)
        await asyncio.sleep(0)

    async def hold(self):
        """Let the present faults last until `heal`."""
        self.simulation.trace("hold all")
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()

    async def heal(self):
        self.hosts.bucket.failing = 0.0
        for host in self.hosts.all:
            self._free_disk_space(host)
            host.sync_delay_s = 0
            host.set_clock(0)
        await super().heal()
        for host in self.hosts.all:
            if host.stopping.is_set():  # `hold` has interrupted a restart
                self._kill_now(host, power_loss=False)
                self.hosts.start(host)

    def _pick_hosts(self):
        """One broker, two, or all."""
        hosts = self.hosts.all
        return self._random.sample(hosts, self._random.choice((1, 1, 2, len(hosts))))

    def _take_images(self):
        for host, images in self._images.items():
            images.append(host.disk.process_kill())

    async def _data_loss(self):
        """A broker loses synced data; others may lag or die as well, and all start in any order."""
        random = self._random
        host = random.choice(list(self._losing))
        others = [each for each in self.hosts.all if each is not host]
        self._take_images()
        down = [host, *random.sample(others, random.randint(0, len(others)))]
        if len(down) > 1 and random.random() < 0.5:  # this one misses the records that get lost
            self._kill_now(down[1], power_loss=False)
            await self._next_acknowledged(1.0)
        await self._next_acknowledged(0.5)
        if random.random() < 0.25 and host.process.runs:
            await self.hosts.stop(host)
        for each in down:
            self._kill_now(each, power_loss=random.random() < 0.2)
        self._lose(host, losses.KINDS)
        for each in down:
            self._spawn(self._restart_killed(each, random.choice((0.1, 0.1, 3.0))))

    def _lose(self, host, kinds):
        self._free_disk_space(host)
        host.lost_data = host.loss_unnoticed = True
        tree, earlier = self._losing[host], self._random.choice(self._images[host])
        kind = losses.damage_tree(self._random, host.disk, earlier, tree, kinds)
        self.simulation.happened(f"{kind} in {tree}", host.node_id)

    async def _disk_full(self):
        """Disks fill up to the last byte, or to below the floor of free space."""
        room_bytes = self._random.choice((0, 100, 5_000, 300_000, 600_000))
        for host in self._pick_hosts():
            self.simulation.trace("full", host.node_id, room_bytes)
            host.full = host.stays_full = True
            host.disk.capacity_bytes = host.disk.used_bytes + room_bytes
            self._within(3.0, self._free_disk_space, host)

    def _free_disk_space(self, host):
        self.simulation.trace("room", host.node_id)
        host.stays_full, host.disk.capacity_bytes = False, None

    async def _slow_disk(self):
        delay_s = self._random.choice((0.2, 0.7, 2.0))
        for host in self._pick_hosts():
            self.simulation.trace("slow syncs", host.node_id, delay_s)
            host.sync_delay_s = delay_s
            self._within(3.0, setattr, host, "sync_delay_s", 0.0)

    async def _unequal_flags(self):
        """A broker restarts with other flags. One broker always keeps the first topic defaults."""
        random, host = self._random, self._pick_host()
        flags = _LOCAL_FLAGS | ({} if host is self._keeps_defaults else _DESTRUCTIVE_DEFAULTS)
        host.flags |= {key: random.choice(flags[key]) for key in flags if random.random() < 0.5}
        self.simulation.trace("flags", host.node_id, str(host.flags))
        self._kill_now(host, power_loss=False)
        self.hosts.start(host)

    async def _clock(self):
        """Only one broker's clock is ever wrong: retention trusts the majority."""
        host, hours = self._wrong_clock, self._random.choice((0, -1, 1, -365 * 24))
        host.set_clock(hours * 3_600_000)

    async def _remote(self):
        """The backup's store fails for a while, or the link's target loses power."""
        if self._random.random() < 0.5:
            self.hosts.bucket.failing = 0.4
            self._within(2.0, setattr, self.hosts.bucket, "failing", 0.0)
        else:
            (host,) = self._target.all
            self._target.kill(host, power_loss=True)
            self._target.start(host)

    def _within(self, delay_s_max, action, *arguments):
        async def act():
            await asyncio.sleep(delay_s_max * self._random.random())
            action(*arguments)

        self._spawn(act())
