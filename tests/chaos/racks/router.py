"""Hosts in network namespaces, connected by a router that delays and drops packets.

Each host has a TUN device, so the kernel needs no netem. A host reaches only the subnets in which
it has an address. Use it after `tests.chaos.network.enter`.
"""

import fcntl
import heapq
import itertools
import os
import random
import select
import socket
import struct
import threading
import time

from tests.chaos.network import isolate_namespace_names, run

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


class Router:
    """Forwards IPv4 packets between hosts.

    Args:
        hosts: Host name → its addresses, each in a /24 subnet.
        delay_s: Returns the one-way delay between two hosts.
        loss: The fraction of packets that are dropped.

    Attributes:
        unplugged: The hosts that neither send nor receive.
    """

    def __init__(self, hosts, delay_s, loss):
        self.unplugged = frozenset()
        self.forwarded = self.dropped = 0
        self._delay_s, self._loss = delay_s, loss
        self._names, self._devices = {}, {}
        isolate_namespace_names()
        for name, addresses in hosts.items():
            device = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"tun0", IFF_TUN | IFF_NO_PI))
            self._names[device] = name
            run("ip", "netns", "add", name)
            run("ip", "link", "set", "tun0", "netns", name)
            for address in addresses:
                run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "tun0")
                self._devices[socket.inet_aton(address)] = device
            for link in ("tun0", "lo"):
                run("ip", "-n", name, "link", "set", link, "up")
        threading.Thread(target=self._forward, daemon=True).start()

    @staticmethod
    def prefix(host):
        """The command prefix that runs a program on a host."""
        return ("ip", "netns", "exec", host)

    def _forward(self):
        delayed, order, chance = [], itertools.count(), random.Random(0)
        while True:
            wait_s = max(0, delayed[0][0] - time.monotonic()) if delayed else None
            for source in select.select(list(self._names), [], [], wait_s)[0]:
                packet = os.read(source, 65536)
                target = self._devices.get(packet[16:20]) if packet[0] >> 4 == 4 else None
                if target is None:
                    continue
                ends = self._names[source], self._names[target]
                if not self.unplugged.isdisjoint(ends):
                    continue
                if chance.random() < self._loss:
                    self.dropped += 1
                    continue
                due_s = time.monotonic() + self._delay_s(*ends)
                heapq.heappush(delayed, (due_s, next(order), target, packet))
            while delayed and delayed[0][0] <= time.monotonic():
                os.write(*heapq.heappop(delayed)[2:])
                self.forwarded += 1
