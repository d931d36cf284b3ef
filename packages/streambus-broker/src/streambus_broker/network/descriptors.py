"""The file descriptor budget: connections must leave descriptors for data files and logs."""

from __future__ import annotations

_UNLIMITED = 1 << 20


def raise_descriptor_limit() -> None:
    """Allow this process as many open files as the system grants.

    macOS reports an unlimited hard limit, and may still refuse a large soft limit.
    """
    import resource  # Unix only

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _UNLIMITED if hard == resource.RLIM_INFINITY else hard
    while soft != resource.RLIM_INFINITY and wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            wanted //= 2
        else:
            return


def descriptors_for_connections() -> int:
    """Return how many descriptors connections may use: half of the process's limit."""
    import resource  # Unix only

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (_UNLIMITED if soft == resource.RLIM_INFINITY else soft) // 2
