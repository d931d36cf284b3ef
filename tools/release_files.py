"""Build and check all files of a release: ``hatch run dist:build [FOLDER]``. Publishes nothing.

The folder gets the sdists and wheels in ``python``, the single file, the chart, both images and
``SHA256SUMS``. It appears only once every check has passed. Compiled files are for this machine's
architecture. Needs Linux, root, a C compiler, buildah, skopeo and helm.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import sys
import tarfile
import tempfile
import zipfile
from email import message_from_bytes
from pathlib import Path

from streambus_client._checkout import commit_of
from tools import ROOT, images, single_file, version_numbers
from tools.images import CommandError, output

PROGRAMS = ("auditwheel", "buildah", "cc", "helm", "patchelf", "sha256sum", "skopeo", "twine")
STAND_IN_PROGRAMS = ("debootstrap", "unshare")
ACCELERATED = ("streambus", "streambus_protocol")
"""The distributions that have a wheel with the accelerator, beside the pure one."""
IMAGES = {"streambus": "streambus", "operator": "streambus-operator"}
"""The name for `images.build` → the name of both the published image and its command."""
CHART = "deploy/kubernetes"
_UV_BUILD = (sys.executable, "-m", "uv", "build", "--quiet", "--python", sys.executable)


class CheckError(Exception):
    """A file was built, but is not fit to publish."""


def relative_links(markdown: str) -> list[str]:
    """Return the targets of the links and pictures that would break on a package index."""
    prose = re.sub(r"(?ms)^```.*?^```|`[^`\n]*`", "", markdown)
    targets = re.findall(r"(?m)(?:\]\(|^\[[^]]+\]: +|\b(?:href|src)=\")([^\s)\"]+)", prose)
    return [each for each in targets if not each.startswith(("https://", "http://", "#"))]


def uncommitted_files(clone: Path) -> list[str]:
    """Return the files that would enter a build, but differ from the commit.

    hatchling obeys only the project's own ``.gitignore``, and Helm does not obey it at all.
    """
    commands = (
        ("diff", "--name-only", "HEAD"),
        ("ls-files", "--others", "--exclude-per-directory=.gitignore"),
        ("ls-files", "--others", "--", CHART),
    )
    listings = (output("git", *words, cwd=clone) for words in commands)
    return sorted({name for listing in listings for name in listing.splitlines()})


def check_version(printed: str, commit: str) -> None:
    """Require that the output of ``--version`` names this source tree."""
    expected = f"{version_numbers.current()} (commit {commit})"
    if not printed.endswith(expected):
        raise CheckError(f"--version printed {printed!r}, but the source is {expected}")


def check_wheel(wheel: Path) -> None:
    """Check what twine does not: the description's links, and the accelerator against the tag."""
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        [metadata] = (archive.read(each) for each in names if each.endswith(".dist-info/METADATA"))
    if links := relative_links(str(message_from_bytes(metadata).get_payload())):
        raise CheckError(f"the description of {wheel.name} has relative links: {links}")
    is_compiled = any(each.endswith(".so") for each in names)
    if is_compiled == wheel.name.endswith("-any.whl"):
        raise CheckError(f"the tag of {wheel.name} does not match its contents")


def build_python(folder: Path, scratch: Path) -> None:
    """Build each sdist, and its wheels from it, which shows that the sdist is complete."""
    for source in [ROOT, *sorted(ROOT.glob("packages/streambus-*"))]:
        output(*_UV_BUILD, "--sdist", "--out-dir", folder, source)
    for sdist in sorted(folder.glob("*.tar.gz")):
        command = *_UV_BUILD, "--wheel", sdist, "--out-dir"
        output(*command, folder, STREAMBUS_BUILD_ACCELERATOR="no")
        if sdist.name.partition("-")[0] in ACCELERATED:
            output(*command, scratch, STREAMBUS_BUILD_ACCELERATOR="yes")
    for wheel in scratch.glob("*.whl"):  # an index refuses the tag `linux`
        output("auditwheel", "repair", "--wheel-dir", folder, wheel)
    (folder / ".gitignore").unlink(missing_ok=True)  # from uv
    output("twine", "check", "--strict", *folder.iterdir())
    for wheel in folder.glob("*.whl"):
        check_wheel(wheel)


def wheels_in(folder: Path) -> list[Path]:
    """Return a wheel of each of the seven packages, with the accelerator where there is one."""
    found = []
    for member in single_file.MEMBERS:
        name = f"streambus_{member}"
        [wheel] = folder.glob(f"{name}-*{'manylinux*' if name in ACCELERATED else 'any'}.whl")
        found.append(wheel)
    return found


def build_single_file(folder: Path, scratch: Path, commit: str) -> None:
    """Pack the built wheels, and run the file without this environment's packages."""
    machine = f"py3{sys.version_info.minor}-linux-{platform.machine()}"
    file = folder / f"streambus-{version_numbers.current()}-{machine}.pyz"
    single_file.build(file, wheels_in(folder / "python"))
    command = sys.executable, "-I", "-S", file, "--version"
    check_version(output(*command, STREAMBUS_CACHE=str(scratch / "cache")), commit)


def build_chart(folder: Path) -> None:
    """Package the chart, and check the package."""
    output("helm", "package", "--destination", folder, ROOT / CHART)
    [chart] = folder.glob("*.tgz")
    output("helm", "lint", "--strict", chart)
    with tarfile.open(chart) as archive:
        if "streambus/values.schema.json" not in archive.getnames():
            raise CheckError(f"{chart.name} lacks the schema of its values")


def build_image(name: str, folder: Path, scratch: Path, commit: str, stand_in: bool) -> None:
    """Write an archive for ``docker load`` or ``podman load``, and run the image from it."""

    def buildah(*words: str) -> str:
        return images.buildah(*words, stand_in=stand_in)

    image_id = images.build(name, stand_in=stand_in, commit=commit)
    program = IMAGES[name]
    version = version_numbers.current()
    suffix = "-stand-in" if stand_in else ""
    file = folder / f"{program}-{version}-image-{platform.machine()}{suffix}.tar"
    archive = f"docker-archive:{file}"
    buildah("push", image_id, f"{archive}:{program}:{version}")
    output("skopeo", "copy", archive, f"dir:{scratch / name}")  # verifies each layer's digest
    container = buildah("from", archive)
    try:
        printed = buildah("run", "--isolation=chroot", container, "--", program, "--version")
    finally:
        buildah("rm", container)
    check_version(printed, commit)


def write_checksums(folder: Path) -> None:
    """Write ``SHA256SUMS``, and verify it."""
    files = sorted(each.relative_to(folder) for each in folder.rglob("*") if each.is_file())
    (folder / "SHA256SUMS").write_text(output("sha256sum", *files, cwd=folder) + "\n")
    output("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=folder)


def build(target: Path, stand_in: bool) -> None:
    """Create the folder with all files, or exit with the reason."""
    needed = PROGRAMS + (STAND_IN_PROGRAMS if stand_in else ())
    if missing := [each for each in needed if not shutil.which(each)]:
        sys.exit(f"these programs are not on PATH: {', '.join(missing)}")
    if target.exists():
        sys.exit(f"{target} exists already: remove it, or name another folder")
    if os.geteuid() != 0:
        sys.exit("building the images needs root")
    commit = commit_of(ROOT / "packages/streambus-client/src/streambus_client/_version.py")
    if not commit:
        sys.exit("the files must name their commit, so build them in a git clone")
    if changed := uncommitted_files(ROOT):
        sys.exit(f"the files must match their commit, so commit or remove {', '.join(changed)}")
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".building-", dir=target.parent) as temporary:
        scratch = Path(temporary)
        folder = scratch / "files"
        print("sdists and wheels", flush=True)
        build_python(folder / "python", scratch)
        print("single file", flush=True)
        build_single_file(folder, scratch, commit)
        print("chart", flush=True)
        build_chart(folder)
        for name in IMAGES:
            print(f"image {IMAGES[name]}", flush=True)
            build_image(name, folder, scratch, commit, stand_in)
        write_checksums(folder)
        folder.rename(target)
    for file in sorted(each for each in target.rglob("*") if each.is_file()):
        print(f"{file.stat().st_size / 1e6:8.1f} MB  {file.relative_to(target)}")
    print(f"built and checked {target}, from commit {commit}; nothing was published")


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="dist:build", description=__doc__)
    default = ROOT / "dist" / version_numbers.current()
    parser.add_argument("folder", nargs="?", type=Path, default=default)
    parser.add_argument(
        "--stand-in-base",
        action="store_true",
        help="build the images without a registry, on a minimal Debian; do not publish those",
    )
    options = parser.parse_args()
    try:
        build(options.folder.resolve(), options.stand_in_base)
    except (CheckError, CommandError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
