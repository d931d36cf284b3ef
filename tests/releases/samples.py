"""Write and read the sample data of a release: ``python samples.py FOLDER``.

The interpreter of the release runs this file, so it uses only the public API and the command line.
It writes each sample into a folder of its own, and what the release read back into
``expected.json``. The tests read the same folders with the same functions and today's code.

Nothing in a sample depends on the date, except the certificate authority, which lasts ten years.
"""

import contextlib
import dataclasses
import hashlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import anyio

import streambus_client as client
from streambus_raft import FileLogStorage, MemoryNetwork, RaftServer
from streambus_storage import LSMTree, Options

ENDINGS = ("stop", "kill")
HAS_FORMAT_2 = hasattr(client.Admin, "create_link")
"""Whether the release has groups, transactions, compaction, schemas, security, links and backup."""
HAS_QUEUES = hasattr(client.Admin, "create_queue")
HAS_LEVEL_7 = hasattr(client.Admin, "start_tiering")
"""Whether the release has tiered storage, ``--processes`` and connectors."""
HAS_RECALL = hasattr(client.Admin, "recall_remote_records")
"""Whether the release can recall a topic, and describes its cluster in the store."""
HAS_LEVEL_9 = hasattr(client.Admin, "check_promotion")
"""Whether the release has partitioners, kept batch formats, framing in headers and a padded WAL."""
HAS_LEVEL_10 = hasattr(client, "Lookup")
"""Whether the release has key indexes, job results and deferred checkpoints."""
STORE = "/proc/self/cwd/store"
"""A store's absolute path is part of the metadata. This path follows the sample's folder."""
PASSWORD = "the password of a sample"
FOR_EVER = {"retention_ms": -1}


def digest(items):
    items = list(items)
    return [len(items), hashlib.sha256(repr(items).encode()).hexdigest()[:16]]


def wait_for(condition, what):
    deadline = time.monotonic() + 120
    while not (found := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.05)
    return found


def end(ending):
    if ending == "kill":
        os.kill(os.getpid(), signal.SIGKILL)


# --- the storage engine and Raft ---------------------------------------------------------------


def write_tree(path, ending):
    """Tables on two levels, large values, tombstones, range deletions, a log and a checkpoint."""
    rng = random.Random(1)
    compression = "zstd" if ending == "stop" else None
    options = Options(memtable_bytes=1 << 17, compression=compression, helper_processes=False)
    if HAS_LEVEL_9:
        options = dataclasses.replace(options, pad_log=True)
    with LSMTree.open(f"{path}/tree", options) as tree:
        for step in range(4000):
            key = b"key/%04d" % rng.randrange(2000)
            if step % 997 == 0:
                tree.delete_range(key[:-1], key[:-1] + b"~")
            elif step % 7 == 0:
                tree.delete(key)
            else:
                tree.put(key, b"%d," % step * (5000 if step % 300 == 1 else step % 20))
            if step == 2000:
                tree.compact()
                tree.checkpoint(f"{path}/checkpoint")
        tree.put(b"last", b"", sync=True)
        end(ending)


def read_tree(path):
    found = {}
    for name in ("tree", "checkpoint"):
        with LSMTree.open(f"{path}/{name}", create=False, read_only=True) as tree:
            assert not tree.verify().problems
            found[name] = digest((bytes(key), bytes(value)) for key, value in tree.scan())
    return found


class Journal:
    def __init__(self):
        self.lines = []

    def apply(self, index, commands):
        self.lines += [bytes(command).decode() for command in commands]
        return [None] * len(commands)

    def query(self, query):
        return digest(self.lines)

    def snapshot(self):
        return [json.dumps(self.lines).encode()]

    def restore(self, chunks):
        self.lines = json.loads(b"".join(chunks))


async def run_raft(path, ending=None):
    """Three logs of several segments, two with a snapshot. Without an ending, only read them."""
    network, members = MemoryNetwork(), (1, 2, 3)
    async with contextlib.AsyncExitStack() as stack:
        nodes = []
        for each in members:
            storage = FileLogStorage(f"{path}/{each}", node_id=each, segment_bytes=1 << 16)
            transport = network.transport(each)
            options = {"forward": True, "bootstrap": bool(ending), "keep_entries": 8}
            server = RaftServer(each, members, Journal(), storage, transport, **options)
            nodes.append(await stack.enter_async_context(server))
        session = await nodes[0].open_session()
        for step in range(80 if ending else 0):
            await session.propose(b"%d " % step * 500)
            for node in nodes[:2] if step == 40 else ():
                await node.take_snapshot()
        found = [await node.read(None) for node in nodes]
        end(ending)
        return found


def write_raft(path, ending):
    anyio.run(run_raft, path, ending)


def read_raft(path):
    return anyio.run(run_raft, path)


# --- brokers -----------------------------------------------------------------------------------


class Brokers(contextlib.AbstractContextManager):
    """Broker processes on the data directories ``1``, ``2``, … of a folder."""

    def __init__(self, folder, addresses, *flags, python=sys.executable, spawn=None):
        self.folder, self.addresses, self.flags = Path(folder), addresses, flags
        self.address = ",".join(addresses)
        self.python = python
        self.spawn = spawn or self._execute
        self.processes = {}
        self.process_count = len(addresses)
        self.security = {}
        authority = self.folder / "1" / "security" / "ca.crt"
        if authority.exists():
            login = client.Security(authority, user="operator", password=PASSWORD)
            self.security = {"security": login}

    def launch(self, node_id):
        arguments = ["--data-dir", self.folder / str(node_id), "--node-id", str(node_id)]
        arguments += ["--http", "off", "--listen", self.addresses[node_id - 1], *self.flags]
        if len(self.addresses) > 1:
            voters = (f"{number}@{each}" for number, each in enumerate(self.addresses, 1))
            arguments += ["--voters", ",".join(voters)]
        self.processes[node_id] = self.spawn(arguments, self.folder / f"{node_id}.log")

    def _execute(self, arguments, log):
        command = [self.python, "-P", "-m", "streambus_broker", *arguments]
        with open(log, "a") as file:
            return subprocess.Popen(command, stdout=file, stderr=file)

    def log(self, node_id):
        return (self.folder / f"{node_id}.log").read_text()

    def start(self):
        for node_id in range(1, len(self.addresses) + 1):
            self.launch(node_id)
        wait_for(self.is_in_sync, "all brokers are ready")
        return self

    def is_in_sync(self):
        for node_id, process in self.processes.items():
            assert process.poll() is None, self.log(node_id)
        with contextlib.suppress(client.ClientError), self.admin(request_timeout_ms=3000) as admin:
            ready = [each.ready for each in admin.health()] == [True] * self.process_count
            return ready and (len(self.addresses) == 1 or not admin.describe_cluster().troubles)
        return False

    def admin(self, **options):
        return client.Admin(self.address, **self.security, **options)

    def producer(self, **options):
        return client.Producer(self.address, **self.security, **options)

    def consumer(self, topic, **options):
        return client.Consumer(self.address, topic, start="earliest", **self.security, **options)

    def command(self, *words, **variables):
        command = [self.python, "-P", "-m", "streambus_client", *map(str, words)]
        env = {**os.environ, "STREAMBUS_BROKERS": self.address, **variables}
        return subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    def output(self, *words, code=0, **variables):
        """Run a command that must exit with ``code``."""
        done = self.command(*words, **variables)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    def end(self, ending, *node_ids):
        processes = [self.processes.pop(each) for each in node_ids or list(self.processes)]
        for process in processes:
            process.send_signal(signal.SIGKILL if ending == "kill" else signal.SIGTERM)
        for process in processes:
            process.wait()

    def __exit__(self, *_):
        self.end("kill")


def flags(has_format_2=HAS_FORMAT_2):
    small_tables = ("--memtable-bytes", "524288")
    return (*small_tables, "--group-retention-ms", str(10**13)) if has_format_2 else small_tables


def write_records(brokers, count=60):
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        with brokers.producer(compression=codec) as producer:
            for number in range(count):
                value = None if number == 7 else b"%s %d " % (codec.encode(), number) * number
                key, headers = b"k%d" % number, [("codec", codec.encode())] * (number % 2)
                producer.submit("orders", value, key=key, headers=headers, partition=number % 3)
            producer.flush()
            producer.send("orders", b"large" * 40_000, partition=0, timestamp_ms=1_700_000_000_000)


def write_topics(brokers):
    """Topics that were created, grown and deleted, with records of several leader epochs."""
    factor = {"replication_factor": len(brokers.addresses)}
    with brokers.admin() as admin:
        admin.create_topic("deleted", **factor)
        admin.create_topic("orders", partitions=2, config=FOR_EVER, **factor)
        admin.create_topic("empty", config={"max_message_bytes": 4096}, **factor)
        admin.alter_topic("orders", partitions=3, config={"retention_bytes": 10**10})
        with brokers.producer() as producer:
            producer.send("deleted", b"gone")
        admin.delete_topic("deleted")
    for node_id, ending in zip((1, len(brokers.addresses)), ENDINGS, strict=True):
        write_records(brokers)
        brokers.end(ending, node_id)
        brokers.launch(node_id)
        wait_for(brokers.is_in_sync, "the broker is back")
    write_records(brokers)


def write_format_2(brokers):
    """A group, transactions, a compacted topic and schemas."""
    with brokers.consumer("orders", group="billing", commit="manual") as consumer:
        wait_for(lambda: consumer.poll(max_records=50), "the group reads")
        consumer.commit()
    with brokers.producer() as producer, brokers.admin() as admin:
        with contextlib.suppress(KeyError), producer.transaction() as transaction:
            for _ in range(8):  # more than a batch, so that some of them reach the log
                transaction.send("orders", b"aborted" * 30_000, partition=0)
            time.sleep(0.5)
            raise KeyError
        with producer.transaction() as transaction:
            for partition in range(3):
                transaction.send("orders", b"committed", partition=partition)
        admin.create_topic("table", config={"cleanup_policy": "compact"})
        for number in range(400):
            producer.send("table", b"%d " % number * 50, key=b"%d" % (number % 10))
        wait_for(lambda: len(records_of(brokers, "table")) < 400, "the topic is compacted")
        fields = [{"name": "id", "type": "long"}, {"name": "n", "type": "string", "default": "é"}]
        for count in (1, 2):
            schema = json.dumps({"type": "record", "name": "Order", "fields": fields[:count]})
            admin.schema_registry("POST", "/subjects/orders-value/versions", {"schema": schema})


def write_queue(brokers):
    """A queue whose finished, dead and unfinished jobs alternate."""
    with brokers.admin() as admin, brokers.producer() as producer:
        for topic in ("jobs", "jobs.dead"):
            admin.create_topic(topic, config=FOR_EVER)
        admin.create_queue("mail", "jobs", retry=client.Retry(8), dead_letters="jobs.dead")
        for number in range(12):
            producer.send("jobs", b"job %d" % number)
        with client.QueueConsumer(brokers.address, "jobs", group="mail") as queue:
            jobs = sorted((next(queue) for _ in range(12)), key=lambda job: job.offset)
            for job in jobs[::3]:
                queue.done(job)
            for job in jobs[1::3]:
                queue.reject(job)
            queue.commit()
        wait_for(lambda: _read_queue(admin)["dead"] == 4, "the dead letters are written")
        time.sleep(3)  # the state of the queue is stored after its dead letters


def _read_queue(admin):
    queue = admin.describe_queue("mail")
    (jobs,) = queue.partitions
    return {
        "settings": [queue.settings[key] for key in ("attempts_max", "dead_letter_topic")],
        "unfinished": jobs.available + jobs.acquired + jobs.waiting,
        "dead": jobs.dead,
    }


def write_kafka_batches(address, topic="orders", key_count=1):
    from confluent_kafka import Producer

    for codec in ("none", "lz4"):
        settings = {"bootstrap.servers": address, "compression.type": codec}
        producer = Producer({**settings, "enable.idempotence": True})
        for number in range(30):
            key = b"k" + b"+" * (number % key_count)
            producer.produce(topic, b"kafka %d" % number, key, number % 3, headers={"a": b"b"})
        assert producer.flush(60) == 0


@dataclasses.dataclass
class Payment:
    cents: int


def payments():
    return client.Topic("payments", value=Payment, framing="header")


def write_level_9(brokers, kafka_address):
    """A topic with a partitioner and compacted Kafka batches, and a schema id in a header."""
    config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1000, "partitioner": "murmur2"}
    with brokers.admin() as admin, brokers.producer() as producer:
        admin.create_topic("hashed", partitions=3, config=config)
        write_kafka_batches(kafka_address, "hashed", key_count=12)
        wait_for(lambda: len(records_of(brokers, "hashed")) < 60, "the batches are compacted")
        admin.create_topic("payments", partitions=1, config=FOR_EVER)
        producer.send(payments(), Payment(950))


def write_supplement(brokers):
    """After an aborted transaction, the next periodic checkpoint is a supplement to its base.

    Only the killed sample keeps it, because a clean stop writes the base again.
    """
    brokers.end("stop")  # writes the base
    with brokers.start().producer() as producer:
        producer.send("orders", b"after the base", partition=0)
    time.sleep(6)  # checkpoints are five seconds apart


def write_index(brokers):
    """A key index with replaced, deleted and aborted values. One partition has many producers."""
    with brokers.admin() as admin, brokers.producer() as producer:
        admin.create_topic("prices", partitions=2, config=FOR_EVER | {"key_index": True})
        for number in range(300):
            producer.submit("prices", b"%d" % number, key=b"%d" % (number % 10))
        producer.send("prices", None, key=b"1")
        with contextlib.suppress(KeyError), producer.transaction() as transaction:
            for _ in range(8):  # more than a batch, so that some of them reach the log
                transaction.send("prices", b"aborted" * 30_000, key=b"2")
            time.sleep(0.5)
            raise KeyError
    for number in range(40):
        with brokers.producer() as producer:
            producer.send("prices", b"%d" % number, key=b"7")


def write_results(brokers):
    """A queue with a finished, a failed and a pending job."""

    def handle(job):
        if job.key == b"failed":
            raise ValueError("no such bill")
        return {"url": "/bills/é.pdf"}

    def have_outcomes():
        jobs = _read_lookups(brokers)["jobs"]
        return [jobs[key][0] for key in keys] == keys

    keys = ["done", "failed"]
    with brokers.admin() as admin, brokers.producer() as producer:
        for topic in ("bills", "bills.dead", "bills.results"):
            admin.create_topic(topic, partitions=1, config=FOR_EVER)
        outcomes = {"results": "bills.results", "dead_letters": "bills.dead"}
        admin.create_queue("bills", "bills", retry=client.Retry(1), **outcomes)
        for key in keys:
            producer.send("bills", b"42", key=key)
        queue = client.QueueConsumer(brokers.address, "bills", group="bills")
        with queue, queue.running(handle):
            wait_for(have_outcomes, "both jobs have run")
        producer.send("bills", b"43", key="pending")


def write_watermark(brokers):
    """With many producers, only the first checkpoint after a start is whole.

    The next one holds just the high watermark, which the killed sample then depends on.
    """
    with brokers.producer() as producer:
        for value in (b"in the checkpoint", b"after the checkpoint"):
            producer.send("prices", value, key=b"7")
            time.sleep(6)  # checkpoints are five seconds apart


def _read_lookups(brokers):
    with client.Lookup(brokers.address) as lookup:
        prices = [lookup.get("prices", b"%d" % each) for each in range(11)]
        jobs = {key: lookup.job("bills", key) for key in ("done", "failed", "pending", "unsent")}
    return {
        "prices": [each and [each.offset, each.value.decode()] for each in prices],
        "jobs": {
            key: [job.state, job.result, job.error, job.attempts, job.finished_ms, job.duration_ms]
            for key, job in jobs.items()
        },
    }


def records_of(brokers, topic):
    found = []
    with brokers.consumer(topic) as consumer:
        ends = consumer.latest()
        while any(offset < ends[each] for each, offset in consumer.positions().items()):
            found += consumer.poll(timeout=0.2)
    return sorted(
        (one.partition, one.offset, one.timestamp_ms, one.key, one.value, [*(one.headers or ())])
        for one in found
    )


def read_brokers(brokers, has_format_2=HAS_FORMAT_2):
    """Read all state visible to clients, except the parts that a restore changes."""
    with brokers.admin() as admin:
        names = sorted(each.name for each in admin.list_topics() if each.name[:2] != "__")
        found = {"topics": {name: _read_topic(brokers, admin, name) for name in names}}
        if has_format_2:
            queues = ("mail", "bills")
            listed = [each.name for each in admin.list_groups() if each.name not in queues]
            groups = [admin.describe_group(name) for name in listed]
            found["groups"] = {
                group.name: sorted([each.partition, each.offset or 0] for each in group.partitions)
                for group in groups
            }
        if has_format_2 and "table" in names:
            path = "/subjects/orders-value/versions"
            schemas = [admin.schema_registry("GET", f"{path}/{each}") for each in (1, 2)]
            found["schemas"] = [[each["id"], each["schema"]] for each in schemas]
        if "jobs" in names:
            found["queue"] = _read_queue(admin)
        if "payments" in names:
            with brokers.consumer(payments()) as consumer:
                found["payments"] = next(iter(consumer)).value.cents
        if "prices" in names:
            found["lookups"] = _read_lookups(brokers)
        if brokers.security:
            found["grants"] = {each.name: sorted(each.grants) for each in admin.list_users()}
            found["quotas"] = admin.alter_quota()
            assert not any(each.problems for each in admin.verify_audit())
        if has_format_2:
            found["links"] = {
                each.name: [list(each.topic_patterns), len(each.topics)]
                for each in admin.list_links()
            }
    return found


def _read_topic(brokers, admin, name):
    topic = admin.describe_topic(name)
    settings = ("retention_ms", "retention_bytes", "max_message_bytes", "cleanup_policy")
    settings += ("partitioner",) * bool(topic.config.get("partitioner"))
    settings += ("key_index",) * (topic.config.get("key_index") == "true")
    records = records_of(brokers, name)
    if topic.config["cleanup_policy"] == "compact":  # only the last record of each key is certain
        records = sorted({record[3]: record for record in records}.values())
    return {
        "replicas": [sorted(each.replicas) for each in topic.partitions],
        "settings": [str(topic.config[key]) for key in settings],
        "records": digest(records),
    }


def write_secured(folder, address, ending):
    """A broker with TLS, users, grants, a quota, revocations and an audit log."""
    profiles = {"XDG_CONFIG_HOME": str(folder.parent / "profiles" / ending)}
    with Brokers(folder, [address], *flags()) as brokers:
        done = brokers.command("security", "init", "--data-dir", folder / "1", **profiles)
        assert done.returncode == 0, done.stderr
        profile = f"{profiles['XDG_CONFIG_HOME']}/streambus/default"
        brokers.security = {"security": client.Security.from_profile(profile)}
        with brokers.start().admin() as admin:
            for user, grant in (("operator", "admin"), ("shop", "write orders")):
                admin.add_user(user, PASSWORD)
                admin.alter_grants(user, add=[grant])
            admin.alter_quota("shop", {"bytes_in_per_s": 1 << 20})
            admin.create_topic("orders", partitions=3, config=FOR_EVER)
            if HAS_LEVEL_9:
                admin.add_user("former@example.com", PASSWORD)
                admin.remove_user("former@example.com")  # revokes its certificates and tokens
                admin.new_join_token([2])
        write_records(brokers, 9)
        found = read_brokers(brokers)
        brokers.end(ending)
    return found


def write_copy(folder, address, source, ending):
    """The target of a link."""
    with Brokers(folder, [address], *flags()) as brokers:
        with brokers.start().admin() as admin:
            admin.create_link("east", source.address, topics="orders", groups="")
            admin.wait_for_link("east")
        found = read_brokers(brokers)
        brokers.end(ending)
    return found


def write_backup(folder, brokers):
    with brokers.admin() as admin:
        admin.start_backup(str(folder))
        began_ms = time.time() * 1000
        wait_for(lambda: (admin.backup_status().last_ms or 0) > began_ms, "the backup is complete")
        admin.stop_backup()


@contextlib.contextmanager
def tiered_brokers(folder, address, *more):
    more += ("--tier-segment-bytes", "16384", "--tier-upload-interval-ms", "500")
    more += ("--tier-local-delay-ms", "500", "--retention-check-ms", "200")
    if (folder / "key").exists():
        more += ("--tier-key", folder / "key")
    with contextlib.chdir(folder), Brokers(folder, [address], *flags(), *more) as brokers:
        brokers.process_count = 2
        yield brokers.start()


def wait_until_remote(admin):
    def is_remote():
        partitions = admin.describe_tiering().partitions
        return sum(each.remote_bytes > 0 and each.local_bytes == 0 for each in partitions) == 3

    wait_for(is_remote, "the records are only in the store")


def move_to_other_process(admin, topic):
    def replicas():
        return tuple(admin.describe_topic(topic).partitions[0].replicas)

    target = tuple({each.node_id for each in admin.cluster().brokers} - set(replicas()))
    admin.reassign({client.TopicPartition(topic, 0): target})
    wait_for(lambda: replicas() == target, "the replica has moved")


def write_recalled(brokers, admin):
    """A replica that began after the remote records gives them negative byte positions."""
    admin.create_topic("recalled", partitions=1, config=FOR_EVER | {"local_retention_bytes": 0})
    with brokers.producer() as producer:
        for number in range(5):
            producer.send("recalled", b"%d" % number)
    wait_for(lambda: admin.describe_tiering().partitions[0].local_bytes == 0, "all is remote")
    move_to_other_process(admin, "recalled")
    admin.recall_remote_records("recalled")
    wait_for(lambda: not admin.describe_tiering().partitions, "the records are local")


def write_tiered(folder, address, ending):
    """Two processes, with ``orders`` only in the store; that is encrypted in the killed sample."""
    (folder / "store").mkdir()
    if ending == "kill":
        (folder / "key").write_text("1" * 64)
    with tiered_brokers(folder, address, "--processes", "2") as brokers, brokers.admin() as admin:
        admin.start_tiering(STORE)
        admin.create_topic("orders", partitions=3, config=FOR_EVER)
        write_records(brokers)
        write_kafka_batches(address)
        write_format_2(brokers)
        if HAS_RECALL:
            write_recalled(brokers, admin)
        found = read_brokers(brokers)
        admin.alter_topic("orders", config={"local_retention_bytes": 0})
        admin.create_queue("mail", "orders", order="key", start="earliest")
        wait_until_remote(admin)
        admin.describe_queue("mail")
        time.sleep(3)  # from level 8, the queue then stores its key hashes
        if HAS_RECALL:
            wait_for(lambda: admin.describe_tiering().description_lag_ms == 0, "it is described")
        brokers.end(ending)
    return found


@contextlib.contextmanager
def hidden(path):
    """Move a file or a folder of the current sample away for a while."""
    moved = path.rename(f"hidden-{path.name}")
    yield
    moved.rename(path)


def write_rebuilt(admin, lost_store):
    """A cluster that has stopped one store, was rebuilt from another, and has moved that one."""
    Path("stopped").mkdir()
    admin.start_tiering(os.path.abspath("stopped"))
    admin.stop_tiering()
    admin.rebuild_from_tier(os.path.abspath(shutil.copytree(lost_store, "former")))
    subprocess.run(["cp", "-r", "former", "store"], check=False)  # the move completes the copy
    admin.start_tiering(STORE)
    for each in ("stopped", "former"):
        shutil.rmtree(each)


def write_uploaded(brokers, admin, topic, **config):
    """Write five records into a new tiered topic, and return the files of its segments."""
    admin.create_topic(topic, partitions=1, config=FOR_EVER | config)
    with brokers.producer() as producer:
        producer.submit_many(topic, [b"%d" % each * 20_000 for each in range(5)])  # full segments

    def status():
        return next(each for each in admin.describe_tiering().partitions if each.topic == topic)

    wait_for(lambda: status().remote_bytes > 0 == status().backlog_bytes, "all is uploaded")
    if config.get("local_retention_bytes") == 0:
        wait_for(lambda: status().local_bytes == 0, "all is remote")
    return sorted(Path("store/logs").glob(f"*{status().partition_id}/segment-*"))


def write_without_store(brokers, admin):
    """A spool file, a queue that has passed unread offsets, and a backup with a tail."""
    move_to_other_process(admin, "spooled")
    wait_for(lambda: any(Path("1").rglob("tier-spool/*[0-9]")), "the former replica is spooled")
    with brokers.producer() as producer:
        producer.send("backlog", b"local")
    admin.create_queue("mail", "backlog", start="earliest")
    with client.QueueConsumer(brokers.address, "backlog", group="mail") as queue:
        queue.done(job := next(queue))
        assert job.value == b"local"
        queue.commit()
    Path("backup").mkdir()
    admin.start_backup(os.path.abspath("backup"))
    time.sleep(10)  # the first restore points can precede the tail
    began_ms = time.time() * 1000
    wait_for(lambda: (admin.backup_status().partial_ms or 0) > began_ms, "the tail is saved")
    admin.stop_backup()
    with hidden(max(each for each in Path("backup/data").rglob("*") if each.is_file())):
        brokers.output("backup", "verify", os.path.abspath("backup"), code=8)


def write_outage(folder, address, lost_store):
    """A rebuilt cluster that is killed while its store is unavailable, and has damage markers.

    The store is back in the sample, but only the spool has the records of the topic ``spooled``.
    The lost cluster had recalled a topic, whose former segments are therefore held as unexplained.
    """
    with tiered_brokers(folder, address, "--processes", "2") as brokers, brokers.admin() as admin:
        write_rebuilt(admin, lost_store)
        admin.alter_cluster({"default_local_retention_bytes": 10**9})
        spooled = write_uploaded(brokers, admin, "spooled")
        segment, *_ = write_uploaded(brokers, admin, "backlog", local_retention_bytes=0)
        found = {each: digest(records_of(brokers, each)) for each in ("orders", "spooled")}
        with hidden(segment):
            brokers.output("tier", "verify", code=8)
            with hidden(Path("store")):
                write_without_store(brokers, admin)
                brokers.end("kill")
        for each in spooled:
            each.unlink()
    return found


# --- connectors --------------------------------------------------------------------------------

COUNTER = """
from streambus_connect import Source, SourceRecord

class Counter(Source):
    def open(self, position):
        self.next = position or 0

    def read(self, limits):
        start, self.next = self.next, int((self.context.folder / "count").read_text())
        values = [b'{"n": %d}' % each for each in range(start, self.next)]
        return [SourceRecord("numbers", each, key=each) for each in values], self.next
"""
CONNECTORS = """
sources.counter = { type = "counter:Counter" }
sinks.files = { type = "files", topics = ["numbers"], path = "files", flush_ms = 100 }
sinks.delta = { type = "delta", topics = ["numbers"], path = "delta/{topic}", flush_ms = 100 }
"""


def read_sinks(folder):
    import pyarrow as pa
    import pyarrow.parquet as pq
    from deltalake import DeltaTable, QueryBuilder

    tables = {"files": list(map(pq.read_table, folder.glob("files/numbers/*.parquet")))}
    if any(folder.glob("delta/numbers/_delta_log/*.json")):
        query = QueryBuilder().register("t", DeltaTable(folder / "delta/numbers"))
        tables["delta"] = [pa.table(query.execute("select * from t").read_all())]
    return {
        sink: sorted(row["n"] for table in tables.get(sink, ()) for row in table.to_pylist())
        for sink in ("files", "delta")
    }


def run_connectors(brokers, count):
    """Copy the numbers below ``count`` to both sinks, kill the connectors, and read the sinks."""
    from streambus_connect.testing import ConnectProcess

    folder = brokers.folder
    (folder / "count").write_text(str(count))
    with ConnectProcess(folder / "connect.toml", brokers.address):
        wait_for(
            lambda: all(len(set(each)) == count for each in read_sinks(folder).values()),
            "the sinks have all numbers",
        )
    return read_sinks(folder)


def write_connectors(folder, address):
    """The positions of a source, a Parquet sink and a Delta sink."""
    (folder / "counter.py").write_text(COUNTER)
    (folder / "connect.toml").write_text(CONNECTORS)
    with Brokers(folder, [address], *flags()) as brokers, brokers.start().admin() as admin:
        admin.create_topic("numbers", partitions=2, config=FOR_EVER)
        return run_connectors(brokers, 10)


def write_all(root):
    from streambus_broker.demo.cluster import local_addresses

    expected = {}

    def folder_of(name):
        (root / name).mkdir(parents=True)
        return root / name

    for ending in ENDINGS:
        for kind, read in (("tree", read_tree), ("raft", read_raft)):
            folder = folder_of(f"{kind}-{ending}")
            subprocess.run([sys.executable, __file__, kind, folder, ending], check=False)
            copy = root / "scratch" / folder.name  # reading a Raft log writes to it
            copy.parent.mkdir(exist_ok=True)
            subprocess.run(["cp", "-r", folder, copy], check=True)
            expected[folder.name] = read(copy)
        for kind, size in (("single", 1), ("cluster", 3)):
            kafka, other, *addresses = local_addresses(2 + size)
            more = ("--retention-check-ms", "200")
            if HAS_FORMAT_2 and size == 1:
                more += ("--kafka-listen", kafka)
            with Brokers(folder_of(f"{kind}-{ending}"), addresses, *flags(), *more) as brokers:
                write_topics(brokers.start())
                if HAS_FORMAT_2 and size == 1:
                    write_kafka_batches(kafka)
                if HAS_FORMAT_2:
                    write_format_2(brokers)
                if HAS_LEVEL_10:
                    write_index(brokers)
                    write_results(brokers)
                if HAS_LEVEL_9 and size == 1:
                    write_level_9(brokers, kafka)
                    write_supplement(brokers)
                if HAS_LEVEL_10 and size == 1:
                    write_watermark(brokers)
                if HAS_QUEUES:
                    write_queue(brokers)
                expected[brokers.folder.name] = read_brokers(brokers)
                if HAS_FORMAT_2 and size == 1:
                    name = f"copy-{ending}"
                    expected[name] = write_copy(folder_of(name), other, brokers, ending)
                    name = f"secured-{ending}"
                    expected[name] = write_secured(folder_of(name), other, ending)
                if HAS_FORMAT_2 and (size, ending) == (1, "stop"):
                    write_backup(folder_of("backup"), brokers)
                    expected["backup"] = expected[brokers.folder.name]
                brokers.end(ending)
        if HAS_LEVEL_7:
            name, (address,) = f"tiered-{ending}", local_addresses(1, consecutive=2)
            expected[name] = write_tiered(folder_of(name), address, ending)
    if HAS_RECALL:
        store = root / "tiered-stop" / "store"
        expected["outage"] = write_outage(folder_of("outage"), address, store)
    if HAS_LEVEL_7:
        expected["connectors"] = write_connectors(folder_of("connectors"), *local_addresses(1))
    (root / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    if len(sys.argv) == 2:
        write_all(Path(sys.argv[1]))
    else:
        {"tree": write_tree, "raft": write_raft}[sys.argv[1]](*sys.argv[2:])
