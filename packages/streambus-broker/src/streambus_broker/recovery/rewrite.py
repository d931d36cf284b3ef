"""Applies a recovery plan to data directories, in three durable, idempotent steps.

1. One write replaces the metadata log and the identity, and stores the surveys. It also sets a
   recovery marker, which keeps a broker from starting on the directory.
2. The data tree's bookkeeping keys are reset, and corrections are appended to the coordination log.
3. The recovery marker is removed.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.coordinators.corrections import build_corrections, encode_batches
from streambus_broker.errors import RecoveryError
from streambus_broker.liveness.stored_time import stored_time_ms
from streambus_broker.log.keys import ALL_PARTITIONS, METADATA_END_KEY, repaired_key
from streambus_broker.log.store import LogStore
from streambus_broker.quorum.identity import RECOVERING_KEY, replace_identity
from streambus_broker.quorum.raft_log import reset_to_snapshot
from streambus_broker.recovery.directory_reader import (
    SURVEYS_KEY,
    open_log,
    read_shard,
    survey_trees,
    translate_errors,
)
from streambus_broker.recovery.replicas import is_repaired
from streambus_broker.recovery.survey import encode_surveys
from streambus_protocol import COORDINATION_TOPIC, NamedTuple, read_batch_header
from streambus_raft import encode_snapshot
from streambus_storage import WriteBatch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_broker.recovery.directory_reader import Survivor
    from streambus_broker.recovery.plan import RecoveryPlan
    from streambus_storage import LSMTree

_FAILED = ("was not recovered", "remove the cause, and run the same command again")


class _OpenDirectory(NamedTuple):
    survivor: Survivor
    meta: LSMTree
    data: LSMTree


def rewrite(plan: RecoveryPlan, survivors: Iterable[Survivor]) -> None:
    """Make local directories members of the planned cluster.

    Raises:
        RecoveryError: A directory has changed since its survey; none was rewritten.
        DataDirectoryError: A directory cannot be written; repeat the recovery.
    """
    with contextlib.ExitStack() as stack:
        opened = [stack.enter_context(_open(each)) for each in survivors]
        for step in (_replace_metadata, _reset_bookkeeping, _correct_coordination, _finish):
            for each in opened:
                with translate_errors(each.survivor.directory.path, *_FAILED):
                    step(plan, each)


@contextlib.contextmanager
def _open(survivor: Survivor) -> Iterator[_OpenDirectory]:
    """Lock a directory, and check that no broker has run on it since the survey."""
    directory = survivor.directory
    with (
        translate_errors(directory.path, *_FAILED),
        directory.open_meta() as meta,
        directory.open_data() as data,
    ):
        present = survey_trees(directory, survivor.doors, meta, data).survey
        if present.fingerprint() != survivor.survey.fingerprint():
            problem = f"{directory.path} has changed since it was read"
            raise RecoveryError(problem, "keep its broker stopped, and begin again")
        yield _OpenDirectory(survivor, meta, data)


def _replace_metadata(plan: RecoveryPlan, opened: _OpenDirectory) -> None:
    survey, state, voters = opened.survivor.survey, plan.state, plan.membership.voters
    initial_voters = voters if survey.node_id in voters else ()
    identity = survey.identity._replace(group=plan.group, founders=initial_voters)
    damaged = opened.survivor.directory.damaged_files()
    batch = WriteBatch()
    reset_to_snapshot(batch, state.index, plan.membership, encode_snapshot(state.encode()))
    replace_identity(batch, identity, state.cluster.cluster_id, damaged)
    batch.put(SURVEYS_KEY, encode_surveys(plan.surveys.values()))
    batch.put(RECOVERING_KEY, b"")
    opened.data.sync()  # a killed broker's last records must not vanish after the survey is stored
    opened.meta.write(batch, sync=True)


def _reset_bookkeeping(plan: RecoveryPlan, opened: _OpenDirectory) -> None:
    """Reset the data tree's bookkeeping keys for the recovered cluster.

    The recorded position in the old metadata log is deleted. Each repaired log is flagged to be
    replicated again, unless this broker was chosen as its leader.
    """
    survey, batch = opened.survivor.survey, WriteBatch()
    batch.delete(METADATA_END_KEY)
    batch.delete(repaired_key(ALL_PARTITIONS))
    for partition_id, choice in plan.choices.items():
        if survey.node_id in choice.replicas and is_repaired(survey, partition_id):
            if choice.leader == survey.node_id:
                batch.delete(repaired_key(partition_id))
            else:
                batch.put(repaired_key(partition_id), b"")
    opened.data.write(batch)


def _correct_coordination(plan: RecoveryPlan, opened: _OpenDirectory) -> None:
    """Append corrections of group and transaction state to the coordination log.

    Only the chosen leader of each partition appends them; its followers replicate them later.
    """
    survivor, survey = opened.survivor, opened.survivor.survey
    store = LogStore(opened.data, survivor.directory.path, 0)
    ends, now_ms = plan.end_offsets, max(survivor.doors.clock_ms(), stored_time_ms(opened.meta))
    for partition_id, choice in plan.choices.items():
        if choice.topic != COORDINATION_TOPIC:
            continue
        replica = open_log(store, partition_id)
        end = replica.truncate(survey.log(partition_id).end_offset)  # undo an earlier attempt
        if choice.leader == survey.node_id:
            replica.log.leader_epoch = plan.state.cluster.epochs_from
            for batch, _ in encode_batches(
                build_corrections(read_shard(replica), ends, now_ms), end, now_ms
            ):
                replica.append(read_batch_header(batch), batch)
    opened.data.sync()


def _finish(_plan: RecoveryPlan, opened: _OpenDirectory) -> None:
    opened.meta.delete(RECOVERING_KEY, sync=True)
