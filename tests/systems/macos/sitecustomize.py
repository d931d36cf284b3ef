"""Makes Python on Linux behave as on macOS, in the ways that are known to matter to StreamBus.

Every Python process that has this folder on its ``PYTHONPATH`` runs this file first. StreamBus and
its tests see ``sys.platform == "darwin"``, and no ``/proc``. Other libraries still see Linux,
because they were built for it.

This does not imitate kqueue, macOS's ``poll``, ``/dev/fd``, or file names without case.
"""

import _socket
import errno
import fcntl
import os
import resource
import select
import socket
import sys
import termios
import time
import types

MISSING = {
    os: "fdatasync posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity memfd_create"
    " pipe2 eventfd splice O_DIRECT O_TMPFILE",
    select: "POLLRDHUP",
    time: "CLOCK_BOOTTIME",
    socket: "TCP_INFO TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK SO_PEERCRED",
    fcntl: "F_SETSIG F_SETLEASE F_SETPIPE_SZ F_GETPIPE_SZ",
}
"""The names that Python's documentation lists as unavailable on macOS, or as Linux's own."""
LINUX_FOLDERS = ("/proc/", "/sys/", "/dev/shm/")
F_FULLFSYNC = 51  # XNU, bsd/sys/fcntl.h
SO_NWRITE = 0x1024  # XNU, bsd/sys/socket.h
BACKLOG_MAX = 128  # kern.ipc.somaxconn
SOCKET_PAIR_BYTES = 8192  # net.local.stream.sendspace
OPEN_FILES = 256  # launchd's soft limit

real = types.SimpleNamespace(
    fcntl=fcntl.fcntl, fsync=os.fsync, stat=os.stat, socketpair=socket.socketpair
)


def package_of(frame):
    return str(frame.f_globals.get("__name__")).partition(".")[0]


class System(types.ModuleType):
    """The ``sys`` module, whose ``platform`` depends on the code that reads it."""

    @property
    def platform(self):
        package, actual = package_of(sys._getframe(1)), vars(self)["platform"]
        is_ours = package == "tests" or package.startswith("streambus_")
        return "darwin" if is_ours and actual == "linux" else actual

    @platform.setter
    def platform(self, value):
        vars(self)["platform"] = value


def hide(path):
    """Fail for Linux's own folders. psutil needs them here, and has other sources on macOS."""
    if not isinstance(path, str | os.PathLike) or not f"{path}/".startswith(LINUX_FOLDERS):
        return
    frame = sys._getframe()
    while frame is not None:
        if package_of(frame) == "psutil":
            return
        frame = frame.f_back
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))


def audit(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"}:
        hide(arguments[0])


def stat(path, **options):
    hide(path)
    return real.stat(path, **options)


def control_file(file, command, *arguments):
    if command == F_FULLFSYNC:
        return real.fsync(file) or 0
    return real.fcntl(file, command, *arguments)


def send(self, data, flags=0):
    """Ignore ``MSG_DONTWAIT``, as XNU's ``sosendcheck`` does."""
    return _socket.socket.send(self, data, flags & ~socket.MSG_DONTWAIT)


def listen(self, backlog=BACKLOG_MAX):
    _socket.socket.listen(self, min(backlog, BACKLOG_MAX))


def getsockopt(self, level, option, *size):
    if (level, option) != (socket.SOL_SOCKET, SO_NWRITE):
        return _socket.socket.getsockopt(self, level, option, *size)
    count = fcntl.ioctl(self.fileno(), termios.TIOCOUTQ, bytes(4))
    return count if size else int.from_bytes(count, sys.byteorder)


def socketpair(*arguments):
    pair = real.socketpair(*arguments)
    for each in pair:
        each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_PAIR_BYTES // 2)  # is doubled
    return pair


def imitate():
    for module, names in MISSING.items():
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        supported.add(stat)
    os.stat = stat
    os.process_cpu_count = os.cpu_count  # as where `sched_getaffinity` is missing
    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = control_file
    socket.socket.send = send
    socket.socket.listen = listen
    socket.socket.getsockopt = getsockopt
    socket.socketpair = socketpair
    sys.__class__ = System
    sys.addaudithook(audit)
    if os.environ.pop("STREAMBUS_TEST_LIMIT_FILES", None):  # children inherit a raised limit
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, hard))


imitate()
