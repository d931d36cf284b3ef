"""Chaos with everything on: TLS, logins whose sessions end, grants, quotas and the audit log.

Every client of a run takes the profile that ``STREAMBUS_PROFILE`` names. The command's own clients
show the administrator's certificate. Workers log in with a password, and have only the grants that
their work needs.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_client import Security

if TYPE_CHECKING:
    import ssl
    from collections.abc import Sequence

PROFILE, PLAIN = "STREAMBUS_PROFILE", "off"
_USER = "worker"
_SESSION_MS = 20_000
"""So short that workers log in again in the middle of faults."""


def tls_context() -> ssl.SSLContext | None:
    """For raw sockets and HTTP; None in a run without security."""
    security = Security.chosen()
    return None if security is None else security.context()


class Credentials:
    """Certificates and users, made by the commands of the security guide.

    Args:
        directory: Their location, outside the brokers' disks, which faults corrupt and wipe.
        addresses: The brokers' addresses, in the order of their node ids.

    Attributes:
        admin: The administrator's profile.
        worker: The workers' profile; `authorize_workers` writes it.
    """

    def __init__(self, directory: Path, addresses: Sequence[str]) -> None:
        self.admin, self.worker = str(directory / "admin"), str(directory / _USER)
        self._directory = directory
        self._bootstrap = ",".join(addresses)
        self._where = "--data-dir", str(directory), "--profile", self.admin
        brokers = ",".join(f"{node}@{address}" for node, address in enumerate(addresses, 1))
        self._run_checked("security", "init", *self._where, "--brokers", brokers)
        for node in range(2, len(addresses) + 1):
            (self._folder_of(1) / f"broker-{node}").rename(self._folder_of(node))

    def flags(self, node: int) -> tuple[str, ...]:
        """The flags that turn security on at a broker."""
        return "--security", str(self._folder_of(node)), "--session-ms-max", str(_SESSION_MS)

    def authorize_workers(self, reads: Sequence[str], writes: Sequence[str]) -> None:
        """Add the workers' user, with a role and a quota; the cluster has to run."""
        self._run_checked("user", "add", _USER, "--profile", self.worker)
        for right, resources in (("read", reads), ("write", writes)):
            for resource in resources:
                self._run_checked("role", "working", right, resource)
        self._run_checked("grant", _USER, "role:working")
        self._run_checked("quota", _USER, "bytes_out_per_s=1MiB")

    def problems(self) -> list[str]:
        """The findings of ``security check`` and ``audit verify``."""
        checks = self._run("security", "check", *self._where), self._run("audit", "verify")
        return [_failure(done) for done in checks if done.returncode]

    def _folder_of(self, node: int) -> Path:
        return self._directory / ("security" if node == 1 else f"security-{node}")

    def _run_checked(self, *arguments: str) -> None:
        done = self._run(*arguments)
        if done.returncode:
            raise subprocess.SubprocessError(_failure(done))

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(Path(sys.executable).with_name("streambus")), *arguments],
            env={**os.environ, PROFILE: self.admin, "STREAMBUS_BROKERS": self._bootstrap},
            capture_output=True, text=True, check=False,
        )  # fmt: skip


def _failure(done: subprocess.CompletedProcess[str]) -> str:
    command = " ".join(done.args[1:3])
    return f"`streambus {command}` ended with {done.returncode}: {done.stdout}{done.stderr}"
