"""Node ids of a host that runs several broker processes. Pure.

Process 0 has the configured node id and ports. Process 2 of node 37 has the node id 1003702, and
each port + 2. The id names its owner, so hosts need no coordination to choose ids, and a peer can
tell which certificate is valid for a process.

An operator may also give such an id to a single broker. Only a process has a host id as well.
"""

from __future__ import annotations

AUTO = "auto"
ASSIGNMENT_VARIABLE = "_STREAMBUS_PROCESS"
"""The environment variable through which the supervisor configures a process."""
FOLDER = "processes"
"""The folder of a data directory that holds the data of all processes but the first."""
PROCESSES_MAX = 100
OWNER_ID_MAX = 9_999
_ID_BASE = 1_000_000


def as_text(value: object) -> object:
    """Accept a number for the ``processes`` setting, which is text because of ``auto``."""
    return str(value) if isinstance(value, int | float) else value


def check_processes(text: str) -> str:
    """Validate the ``processes`` setting; return the error message, or "" if it is valid."""
    is_valid = text == AUTO or text in map(str, range(1, PROCESSES_MAX + 1))
    return "" if is_valid else f"is neither {AUTO} nor a number from 1 to {PROCESSES_MAX}"


def process_node_id(owner_id: int, index: int) -> int:
    """The node id of process ``index`` on the host whose configured node id is ``owner_id``."""
    return _ID_BASE + owner_id * PROCESSES_MAX + index if index else owner_id


def split_node_id(node_id: int) -> tuple[int, int]:
    """The owner's node id and the process index; the opposite of `process_node_id`."""
    owner_id, index = divmod(node_id - _ID_BASE, PROCESSES_MAX)
    return (owner_id, index) if index and 1 <= owner_id <= OWNER_ID_MAX else (node_id, 0)


def is_process(node_id: int, host_id: str | None) -> bool:
    """Whether a broker is one of a host's further processes, and was not numbered by hand."""
    return bool(host_id and split_node_id(node_id)[1])


def may_act_as(certified_name: str, node_id: int) -> bool:
    """Whether a broker's certificate is valid for a node id: its own, or one of its processes."""
    return certified_name == str(node_id) or certified_name == str(split_node_id(node_id)[0])
