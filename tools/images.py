"""Builds the images with buildah, for a release and for the tests. Needs root.

Without access to a registry, a minimal Debian with conda-forge's build of the same Python stands in
for the base image. It holds this machine's package index and certificate authorities, so never
publish such an image.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import ssl
import subprocess
from pathlib import Path

from tools import ROOT

STORE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "streambus-tests/images")
"""The stand-in has the real base image's name, so it stays out of buildah's own store."""
FILES = {"streambus": "deploy/Containerfile", "operator": "deploy/operator/Containerfile"}
_DEBIAN = "trixie"
_PYTHON_PREFIX = "opt/python"
_CA_BUNDLE = "etc/ssl/certs/ca-certificates.crt"


class CommandError(Exception):
    """A program has failed. The message has the end of its output."""


def output(*command: str | Path, cwd: Path = ROOT, **variables: str) -> str:
    """Run a program with further environment variables, and return its stdout."""
    environment = os.environ | variables
    done = subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        words = " ".join(map(str, command))
        printed = f"{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
        raise CommandError(f"`{words}` exited with {done.returncode}:\n{printed}")
    return done.stdout.strip()


def buildah(*words: str | Path, stand_in: bool = True) -> str:
    """Run buildah on the store of the stand-in, or else on its own."""
    if not stand_in:
        return output("buildah", *words)
    store = "--root", STORE / "store", "--runroot", STORE / "run"
    driver = os.environ.get("STORAGE_DRIVER", "overlay")
    return output("buildah", *store, "--storage-driver", driver, *words)


def _install_python(root: Path, version: str) -> None:
    place = "--prefix", root / _PYTHON_PREFIX, "--relocate-prefix", f"/{_PYTHON_PREFIX}"
    wanted = "--channel", "conda-forge", f"python={version}"
    output("micromamba", "create", "--quiet", "--yes", "--always-copy", *place, *wanted)


def _build_stand_in(name: str) -> None:
    container = buildah("from", "scratch")
    try:
        root = Path(buildah("mount", container))
        packages = "--include=ca-certificates,netbase,tzdata"
        output("unshare", "--mount", "debootstrap", "--variant=minbase", packages, _DEBIAN, root)
        for folder in ("var/cache/apt/archives", "usr/share/doc", "usr/share/locale"):
            shutil.rmtree(root / folder)
        _install_python(root, name.rpartition(":")[2].removesuffix("-slim"))
        shutil.copy(ssl.get_default_verify_paths().cafile or f"/{_CA_BUNDLE}", root / _CA_BUNDLE)
        index = os.environ.get("UV_DEFAULT_INDEX")
        (root / "etc/pip.conf").write_text(
            f"[global]\ncert = /{_CA_BUNDLE}\n" + (f"index-url = {index}\n" if index else "")
        )
        path = f"PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin:/{_PYTHON_PREFIX}/bin"
        buildah("config", "--env", path, container)
        buildah("commit", "--format", "docker", container, name)
    finally:
        buildah("rm", container)


def build(name: str, *, stand_in: bool = True, reuse: bool = False, commit: str = "") -> str:
    """Build an image from the working tree, and return its ID.

    Args:
        name: A key of `FILES`.
        stand_in: Whether to build on the stand-in, instead of pulling the base image.
        reuse: Whether to return the last build, even if the source has changed.
        commit: The commit that ``--version`` shows.
    """
    STORE.mkdir(parents=True, exist_ok=True)
    file = ROOT / FILES[name]
    last = STORE / (f"{name}.id" if stand_in else f"{name}.pulled.id")
    with (STORE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (reuse and last.exists()):
            if stand_in:
                (base,) = set(re.findall(r"(?m)^FROM (\S+)", file.read_text()))
                if base not in buildah("images", "--format", "{{.Name}}:{{.Tag}}").split():
                    _build_stand_in(base)
                # Cached layers expire, so that new releases of the libraries are tested.
                flags = ["--pull-never", "--layers", "--cache-ttl=24h", "--tag", name]
            else:
                flags = ["--pull-always"]
            flags += ["--isolation=chroot", "--format=docker"]  # OCI's format has no health check
            flags += ["--build-arg", f"STREAMBUS_BUILD_COMMIT={commit}"] if commit else []
            buildah("bud", *flags, "--iidfile", last, "--file", file, ROOT, stand_in=stand_in)
        return last.read_text().removeprefix("sha256:")
