"""Writers of transactions and of a compacted topic, and the checks of their records."""

import asyncio
import contextlib
from collections import Counter, defaultdict

from streambus_client.errors import ClientError, TransactionUncertainError
from tests.links.sites import TOPIC as ORDERS
from tests.links.sites import AbortError, send_now
from tests.support.history import CheckFailedError

TABLE, ORDER_PARTITIONS = "table", 2
_KEYS = 3


class Transactions:
    """Writes one value to every partition of `ORDERS` in each transaction.

    Attributes:
        outcomes: Value → "committed", "aborted" or "uncertain", as the client was told.
    """

    def __init__(self):
        self.outcomes = {}

    async def write(self, producer, random):
        value = b"%d" % len(self.outcomes)
        self.outcomes[value] = "uncertain"
        try:
            async with producer.transaction() as transaction:
                await send_now(transaction, value)
                await asyncio.sleep(0.1 * random.random())
                await transaction.send(ORDERS, value, partition=1)
                if random.random() < 0.2:
                    raise AbortError
        except TransactionUncertainError:
            pass
        except AbortError, ClientError:
            self.outcomes[value] = "aborted"
        else:
            self.outcomes[value] = "committed"
        return self.outcomes[value] == "committed"

    def check(self, records):
        """Each transaction is there as a whole or not at all, as its client was told."""
        counts = Counter((partition, value) for (partition, _), (_, _, value) in records.items())
        allowed = {"committed": [{1}], "aborted": [{0}], "uncertain": [{0}, {1}]}
        for value, outcome in self.outcomes.items():
            found = [counts[partition, value] for partition in range(ORDER_PARTITIONS)]
            if set(found) not in allowed[outcome]:
                raise CheckFailedError(f"{outcome} transaction {value} has {found} records")


class Table:
    """Overwrites and deletes a few keys of the compacted topic `TABLE`.

    Attributes:
        allowed: Key → its last acknowledged value, and all unacknowledged ones since.
        acknowledged: The number of acknowledged writes.
    """

    def __init__(self):
        self.allowed = defaultdict(lambda: [None])
        self.acknowledged = 0

    async def write(self, producer, random):
        key = b"%d" % random.randrange(_KEYS)
        value = None if random.random() < 0.2 else b"%d" % random.getrandbits(48)
        self.allowed[key].append(value)
        with contextlib.suppress(ClientError):
            await producer.send(TABLE, value, key=key)
            self.allowed[key] = [value]
            self.acknowledged += 1
            return True
        return False

    def check(self, records):
        found = last_values(records)
        for key, allowed in self.allowed.items():
            if found.get(key) not in allowed:
                raise CheckFailedError(f"key {key} ends as {found.get(key)}, not in {allowed}")

    @staticmethod
    def check_end(records, end):
        """A reader that waits for the record before the end offset receives it."""
        last = max(records, default=(0, -1))
        if last < (0, end - 1):
            raise CheckFailedError(f"{TABLE} ends at {end}, its last record is {last}")


def last_values(records):
    """The last value of each key that is not deleted."""
    last = {key: value for _, key, value in records.values()}
    return {key: value for key, value in last.items() if value is not None}


def check_copy(name, source, copy):
    """Compare two clusters' records by topic. Each cluster compacts in its own time."""
    for topic, records in source.items():
        view = last_values if topic == TABLE else dict
        if different := view(records).items() ^ view(copy[topic]).items():
            places = sorted({place for place, _ in different})
            raise CheckFailedError(f"{name} differs in {topic} at {places[:10]}")
