"""Seeded bugs of leases, registrations and reassignment; see `mutant_list`."""

from __future__ import annotations

from tests.support.seeded_bugs import Mutant

LEASES = [
    Mutant(
        "appends-without-lease",
        "partitions.appending",
        "leading_of",
        "if leading is None or node.closing or (node.leads_until_s != math.inf and node.lapsed()):",
        "if leading is None or node.closing:",
        "a leader takes records although others may lead by now",
    ),
    Mutant(
        "reads-without-lease",
        "requests.fetch",
        "FetchApi._serves",
        "return not node.lapsed()",
        "return True",
        "a leader lets clients read although others may lead by now",
    ),
    Mutant(
        "lease-counts-from-the-answer",
        "liveness.registration",
        "Registration._keepalive",
        "self._use_lease(asked_s, 0.0 if quorum.controller == me.broker_id else lease_s)",
        "self._use_lease(node.steady_s(), 0.0 if quorum.controller == me.broker_id else lease_s)",
        "a lease is counted from the answer to a keepalive, however late that comes",
    ),
    Mutant(
        "lease-without-a-margin",
        "controller.lease",
        "Lease.granted",
        "self.until_s = max(self.until_s, asked_s + lasts_s * (1 - DRIFT))",
        "self.until_s = max(self.until_s, asked_s + lasts_s)",
        "a lease is as long as the broker timeout, although clocks may run apart",
    ),
    Mutant(
        "lease-by-the-wall-clock",
        "liveness.registration",
        "Registration._keepalive",
        "asked_s = node.steady_s()",
        "asked_s = node.clock_ms() / 1000",
        "a lease is counted on the clock that tells the date",
    ),
    Mutant(
        "grants-while-it-fences",
        "controller.living",
        "Living.heard",
        "if broker_id in self._ending:",
        "if False:",
        "a registration whose end is decided gets a lease until that is carried out",
    ),
    Mutant(
        "grants-beyond-its-office",
        "controller.lease",
        "Office.grant_s",
        "return max(0.0, self._confirmed_s + self.timeout_s - now_s)",
        "return self.timeout_s",
        "a controller grants leases although it may have a successor",
    ),
    Mutant(
        "past-life-judges-the-new",
        "controller.living",
        "Living.follow",
        "if self._epochs.get(broker_id) != epoch:",
        "if broker_id not in self._ends_s:",
        "a restarted broker is fenced for its previous process's silence",
    ),
    Mutant(
        "cut-off-is-taken-for-dead",
        "quorum.raft_transport",
        "RaftTransport._keep",
        "if broke and error.refused:",
        "if broke:",
        "a broker that cannot be reached counts as one whose process is gone",
    ),
    Mutant(
        "new-controller-knows-nobody-lives",
        "controller.living",
        "Living.follow",
        "self._ends_s[broker_id] = now_s + self.timeout_s",
        "self._ends_s[broker_id] = now_s + self.suspect_s",
        "a new controller gives the others less time than their leases last",
    ),
    Mutant(
        "successor-does-not-wait",
        "liveness.control",
        "Control._suspect_at_first",
        "self.living.suspect(broker_id, now_s, self.office.own_lease_s)",
        "self.living.suspect(broker_id, now_s, 0.0)",
        "a controller's successor fences it while its lease lasts",
    ),
    Mutant(
        "controller-keeps-its-old-lease",
        "liveness.registration",
        "Registration.watch_office",
        "self.lease.shortened(node.steady_s(), self._control.office.own_lease_s)",
        "pass",
        "a new controller keeps the longer lease that its predecessor granted",
    ),
]

MOVES = [
    Mutant(
        "added-replica-counts-at-once",
        "controller.reassignment",
        "begin",
        "moved = election.with_in_sync(moved, record.in_sync)",
        "moved = election.with_in_sync(moved, (*record.in_sync, *adding))",
        "a replica counts as in sync from the moment that it is added",
    ),
    Mutant(
        "moves-leave-too-few",
        "controller.reassignment",
        "_missing",
        "return max(0, need - len(after.in_sync))",
        "return 0",
        "a reassignment ends, or is called off, with too few of the rest in sync",
    ),
    Mutant(
        "asked-for-does-not-count-yet",
        "partitions.in_sync_requests",
        "InSyncRequests._due",
        "self._asking.add(replica.partition_id)\n        leading.asked(wanted)",
        "self._asking.add(replica.partition_id)",
        "while a leader asks for several in-sync sets at once, records are committed without those"
        " who are to come in",
    ),
    Mutant(
        "deletes-in-its-past",
        "partitions.node",
        "Node._drop",
        "if self.knows_latest:\n        self._remove_records([partition_id])",
        "self._remove_records([partition_id])",
        "a broker that starts deletes what left it once, though it has come back since",
    ),
]
