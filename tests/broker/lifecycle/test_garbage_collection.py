"""Automatic collections visit few objects, and cycles among old objects are still freed."""

import subprocess
import sys

PROGRAM = """
import gc, sys, weakref
from streambus_broker.commands.collector import FullCollections, tune_collector

class Cycle:
    def __init__(self):
        self.itself = self

tune_collector()
items = []
collections = FullCollections(lambda: len(items))
garbage = Cycle()
watched = weakref.ref(garbage)
items += (Cycle() for _ in range(sys.getallocatedblocks()))
assert len(gc.get_objects()) < 30_000
del garbage
collections.check(), collections.check()
assert watched() is not None, "growth that items explain needs no collection"
items.clear()
collections.check(), collections.check()
assert watched() is None
"""


def test_only_unexplained_growth_starts_a_full_collection():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
