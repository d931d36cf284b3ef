"""Write random metadata histories with release d22ac96: ``python format_1_histories.py FILE``.

The interpreter of that release runs this file. A history is a list of encoded commands, each with
a checksum of the state that the release reached by it, and one snapshot from the middle.
"""

import contextlib
import lzma
import random
import sys
import zlib

import msgpack

HISTORIES, COMMANDS, SNAPSHOT_AT = 24, 250, 120


def checksum(state):
    """Cover every part of the state that format 1 has."""
    topics = [(t.name, [p[:8] for p in t.partitions], t.overrides) for t in state.topics.values()]
    brokers = [each.row()[:15] for each in state.brokers.values()]
    counters = state.cluster.next_partition_id, state.next_producer_id
    return zlib.crc32(msgpack.packb([topics, brokers, counters, state.settings, state.removed]))


def random_command(rng, state):
    from streambus_broker.cluster import commands as c

    ids, name = range(1, 6), rng.choice("abc")
    one, other = rng.sample(ids, 2)
    epoch_of = lambda each: state.brokers[each].epoch if each in state.brokers else 0  # noqa: E731
    disk = b"%d" % (rng.random() < 0.15)
    overrides = rng.choice([{}, *({"min_insync_replicas": each} for each in (1, 2, 3))])
    target = tuple(rng.sample(ids, rng.randint(1, 4)))
    choices = [
        (10, c.RegisterBroker(one, b"i", disk, "h", one, rng.choice([None, "x", "y"]))),
        (3, c.FenceBroker(one, epoch_of(one))),
        (1, c.LeaveBroker(one, epoch_of(one))),
        (1, c.SetMaintenance(one, rng.random() < 0.3)),
        (2, c.SetReadOnly(one, epoch_of(one), rng.random() < 0.3)),
        (1, c.RemoveBroker(one)),
        (3, c.CreateTopic(name, rng.randbytes(1), 2, rng.choice([-1, 1, 2, 3]), overrides, (), 99)),
        (2, c.AlterTopic(name, rng.choice([-1, 3, 4]), overrides, (), (), 99)),
        (0.5, c.DeleteTopic(name)),
        (5, c.Reassign(((name, rng.randrange(2), target if rng.random() < 0.8 else None),))),
        (3, c.SetReplicationFactor(name, rng.randint(1, 4))),
        (3, c.ElectLeaders(rng.choice([None, ((name, 0),)]), rng.random() < 0.5)),
        (1, c.ReplaceBroker(one, other)),
        (3, c.CancelReplace(one)),
        (0.3, c.TakeProducerIds(10)),
        (0.3, c.SetVote(one, wanted=True)),
        (0.3, c.SetClusterSettings((("replication_throttle_bytes_per_s", one),))),
    ]
    if name in state.topics:
        number, p = rng.choice(list(enumerate(state.topics[name].partitions)))
        wanted = [each for each in p.replicas if each == p.leader or rng.random() < 0.7]
        members = tuple((each, epoch_of(each)) for each in wanted)
        change = p.leader_epoch, p.partition_epoch, members
        choices.append((5, c.AlterInSync(name, number, p.leader, *change)))
        choices.append((8, c.AlterInSyncs(p.leader, ((name, number, p.partition_id, *change),))))
    weights, commands = zip(*choices, strict=True)
    return rng.choices(commands, weights)[0]


def history(seed):
    from streambus_broker.cluster import commands as c
    from streambus_broker.cluster.state import ClusterState
    from streambus_broker.metadata.registry import CommandError

    rng, state, steps = random.Random(seed), ClusterState(), []
    for state.index in range(1, COMMANDS + 1):
        command = random_command(rng, state) if steps else c.FormCluster("id")
        with contextlib.suppress(CommandError):
            state.adopt(state.judge(state.index, command))
        steps.append((c.encode_command(command), checksum(state)))
        if state.index == SNAPSHOT_AT:
            snapshot = state.encode()
    return steps, snapshot


if __name__ == "__main__":
    count = int(sys.argv[2]) if len(sys.argv) > 2 else HISTORIES
    with lzma.open(sys.argv[1], "wb") as file:
        file.write(msgpack.packb([history(seed) for seed in range(count)]))
