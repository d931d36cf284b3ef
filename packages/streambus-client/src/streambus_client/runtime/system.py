"""Everything that differs between Linux, macOS and Windows for clients, commands and workers.

Every program imports this module, so its functions import what only they need.
"""

from __future__ import annotations

import _thread
import errno
import io
import os
import sys
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any

from streambus_client.runtime.clocks import monotonic

if TYPE_CHECKING:
    import asyncio
    import mmap
    import signal
    import socket
    import threading
    from collections.abc import Callable, Container, Iterator

    _Socket = socket.socket
else:
    _Socket = object  # `socket_bases` adds the base class

# --- Waits ----------------------------------------------------------------------------------------

WAIT_S_MAX = 0.25 if sys.platform == "win32" else _thread.TIMEOUT_MAX
"""The longest single wait of a user's thread for a lock, a thread or a socket.

Windows runs the handler of Ctrl-C in a new thread ("HandlerRoutine callback function" in its
console reference), which interrupts no wait. Python's documentation of ``Lock.acquire`` promises
the interruption only on POSIX. Python raises ``KeyboardInterrupt`` between two waits.
"""


def wait_in_steps(wait: Callable[[float], object], timeout_s: float | None = None) -> bool:
    """Call ``wait(seconds)`` until its result is true; return False on timeout.

    Where signals interrupt a wait, one call covers the whole timeout.
    """
    left_s = float("inf") if timeout_s is None else timeout_s
    deadline = monotonic() + left_s
    while not wait(max(min(left_s, WAIT_S_MAX), 0.0)):
        if left_s <= WAIT_S_MAX:
            return False
        left_s = deadline - monotonic()
    return True


def acquire(lock: Any, timeout_s: float | None = None) -> bool:
    """Acquire a lock in a way that Ctrl-C can interrupt; return False on timeout."""
    return wait_in_steps(lambda step_s: lock.acquire(timeout=step_s), timeout_s)


def join(thread: threading.Thread, timeout_s: float | None = None) -> bool:
    """Wait for a thread in a way that Ctrl-C can interrupt; return False on timeout."""

    def has_ended_within(step_s: float) -> bool:
        thread.join(step_s)
        return not thread.is_alive()

    return wait_in_steps(has_ended_within, timeout_s)


def wait_readable(fds: list[int], timeout_s: float | None) -> set[int]:
    """Wait until some sockets are readable; return their descriptors."""
    import select

    if hasattr(select, "poll"):  # on Unix, select() refuses descriptors from 1024 on
        poller = select.poll()
        for fd in fds:
            if fd >= 0:
                poller.register(fd, select.POLLIN)
        return {fd for fd, _ in poller.poll(None if timeout_s is None else timeout_s * 1000)}
    ready: set[int] = set()

    def wait(step_s: float) -> set[int]:
        ready.update(select.select(fds, [], [], step_s)[0])
        return ready

    with suppress(OSError, ValueError):  # a socket is closed: the caller sees its descriptor, -1
        wait_in_steps(wait, timeout_s)
    return ready


def readable_waiter(fd: int) -> Callable[[], object]:
    """Return a function that waits until a socket is readable, with one system call."""
    import select

    if not hasattr(select, "poll"):
        return lambda: select.select([fd], [], [])
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return poller.poll


# --- Sockets --------------------------------------------------------------------------------------


def reliable_dont_wait() -> int:
    """``MSG_DONTWAIT`` if a blocking socket can rely on it and on the kernel's timeouts, else 0.

    macOS ignores the flag for sending (``sosendcheck`` in XNU's ``uipc_socket.c``), and has no
    ``TCP_USER_TIMEOUT`` that would end such a call. Windows has neither.
    """
    import socket

    if sys.platform == "linux" and hasattr(socket, "TCP_USER_TIMEOUT"):
        return int(socket.MSG_DONTWAIT)
    return 0


class SteppedSocket(_Socket):
    """A socket with a timeout, whose calls wait at most `WAIT_S_MAX` at a time."""

    __slots__ = ()

    def _wait(self, *, to_write: bool) -> None:
        import select

        def is_ready(step_s: float) -> bool:
            if self.fileno() < 0:
                return True  # the call itself reports that
            # Winsock's `select` lists a failed connection attempt only among the exceptions.
            lists = ([], [self], [self]) if to_write else ([self], [], [])
            try:
                return any(select.select(*lists, step_s))
            except ValueError:  # another thread has just closed the socket
                return True

        if self.gettimeout() != 0 and not wait_in_steps(is_ready, self.gettimeout()):
            raise TimeoutError("timed out")

    def connect(self, address: Any) -> None:
        """Connect within the socket's timeout."""
        import socket

        timeout_s = self.gettimeout()
        self.settimeout(0)
        try:
            with suppress(BlockingIOError):
                super().connect(address)
        finally:
            self.settimeout(timeout_s)
        self._wait(to_write=True)
        if number := self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(number, describe_errno(number))

    def recv(self, *arguments: Any) -> bytes:
        """Receive within the socket's timeout."""
        self._wait(to_write=False)
        return super().recv(*arguments)

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        """Receive into a buffer within the socket's timeout."""
        self._wait(to_write=False)
        return super().recv_into(*arguments, **options)

    def send(self, *arguments: Any) -> int:
        """Send some bytes within the socket's timeout."""
        self._wait(to_write=True)
        return super().send(*arguments)

    def sendall(self, data: Any, flags: int = 0) -> None:
        """Send all bytes. The timeout limits each pause, as ``SO_SNDTIMEO`` does."""
        rest = memoryview(data)
        while rest:
            rest = rest[self.send(rest, flags) :]


def socket_bases(base: type) -> tuple[type, ...]:
    """The base classes for a socket of Python whose waits Ctrl-C can interrupt."""
    return (SteppedSocket, base) if WAIT_S_MAX < _thread.TIMEOUT_MAX else (base,)


def describe_errno(number: int) -> str:
    """Like ``os.strerror``, which on Windows lacks the codes of sockets."""
    if sys.platform == "win32" and number >= 10_000:  # WSABASEERR in winerror.h
        import ctypes

        return ctypes.FormatError(number).rstrip(".")
    return os.strerror(number)


# --- Files and streams ----------------------------------------------------------------------------


def fsync(descriptor: int) -> None:
    """Make a file or folder durable. On macOS, `os.fsync` leaves it in the drive's cache.

    Source: macOS's manual page ``fsync(2)``.

    Raises:
        OSError: The sync failed.
    """
    with suppress(ImportError):  # Windows
        import fcntl

        if (full := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
            try:
                fcntl.fcntl(descriptor, full)
                return
            except OSError as error:  # network file systems may lack the command
                if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
                    raise
    os.fsync(descriptor)


def expand_patterns(names: list[str]) -> list[str]:
    """Expand ``*`` and ``?`` in file arguments on Windows, whose shells leave that to programs.

    No file name there can contain them ("Naming Files, Paths, and Namespaces").

    Raises:
        FileNotFoundError: A pattern matches no file.
    """
    if sys.platform == "win32":
        import glob

        expanded = []
        for name in names:
            if not {"*", "?"}.intersection(name.removeprefix("\\\\?\\")):
                expanded.append(name)
            elif matches := glob.glob(name.replace("[", "[[]")):
                expanded += sorted(matches)
            else:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return expanded
    return names


class _WindowsPipe(io.FileIO):
    def write(self, data: Any) -> int:
        """Report a closed pipe as Unix does; see ``_stdin_write`` in Python's ``subprocess``."""
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


def portable_output(stream: io.TextIOWrapper) -> io.TextIOWrapper:
    """Return an output stream that behaves as on Unix: it has UTF-8, and reports a closed pipe.

    On Windows, pipes and files otherwise get the ANSI code page (see ``sys.stdout`` in Python's
    documentation). An encoding in ``PYTHONIOENCODING`` is kept.
    """
    if sys.platform == "win32":
        import stat

        if not os.environ.get("PYTHONIOENCODING"):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
        if stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode):
            stream.flush()
            pipe = io.BufferedWriter(_WindowsPipe(stream.fileno(), "wb", closefd=False))
            by_line = stream.line_buffering or stream.write_through
            return io.TextIOWrapper(pipe, stream.encoding, stream.errors, line_buffering=by_line)
    return stream


def is_stdout_broken() -> bool:
    """Whether stdout is a pipe or socket whose reader has closed it."""
    import select

    if not hasattr(select, "poll"):  # Windows: the next write reports it
        return False
    poll = select.poll()
    try:
        poll.register(sys.stdout.fileno(), 0)
    except OSError:
        return False
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


# --- Signals --------------------------------------------------------------------------------------


def on_signal(number: signal.Signals, callback: Callable[[], object]) -> None:
    """Call a function in the running event loop at each signal."""
    import asyncio
    import signal

    loop = asyncio.get_running_loop()
    try:
        loop.add_signal_handler(number, callback)
    except NotImplementedError:  # Windows; see "Platform Support" in asyncio's documentation
        signal.signal(number, lambda *_: loop.call_soon_threadsafe(callback))


def stop_signals() -> list[signal.Signals]:
    """The signals that ask a service to stop. ``nohup`` keeps its effect."""
    import signal

    if sys.platform == "win32":
        return [signal.SIGINT, signal.SIGTERM, signal.SIGBREAK]
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM, *hangup]


def is_alarm_unused() -> bool:
    """Whether this system has ``signal.alarm``, and no timer is set."""
    import signal

    return hasattr(signal, "getitimer") and not any(signal.getitimer(signal.ITIMER_REAL))


def leave_shutdown_to_parent() -> None:
    """Ignore requests to stop: systemd, Heroku and a console signal every process of a service."""
    import signal
    import threading

    if sys.platform == "win32":  # the new process group has disabled Ctrl-C, but not Ctrl-Break
        signal.signal(signal.SIGBREAK, signal.SIG_IGN)
        return
    numbers = (signal.SIGINT, signal.SIGTERM)
    forking = threading.local()
    pid = os.getpid()

    def ignore(number: int, _frame: object) -> None:
        """Do nothing in this process. Subprocesses would inherit ``SIG_IGN``."""
        if os.getpid() != pid:  # a fork in C has run no hook
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def block() -> None:
        """Delay the signals during a fork: the new process would ignore an early one."""
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore() -> None:
        for number in numbers:
            if signal.getsignal(number) is ignore:
                signal.signal(number, signal.SIG_DFL)
        unblock()

    for number in numbers:
        signal.signal(number, ignore)
        signal.siginterrupt(number, False)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)


# --- Processes ------------------------------------------------------------------------------------
# Windows cannot kill a process group. There a child joins a job object, which its subprocesses
# inherit, and which kills them all when the supervisor's handle closes ("Job Objects" in Win32's
# documentation). The child's lifeline is the number in that object's name.

RESET_MEANS_UNREAD = sys.platform != "win32"
"""Whether the end of a process resets its socket pair only if it has left data unread.

On Windows, the pair is a TCP connection, which is also reset when a process is killed.
"""
_MADV_WIPEONFORK = 18  # Linux, asm-generic/mman-common.h

if sys.platform == "win32":
    # The values and the layout are those of winnt.h, for 64 bits.
    _JOB_ASSIGN_PROCESS = 0x1
    _JOB_TERMINATE = 0x8
    _JOB_EXTENDED_LIMITS = 9
    _JOB_KILL_ON_CLOSE = (bytes(16) + (0x2000).to_bytes(4, "little")).ljust(144, b"\0")

    def _kernel(name: str, *arguments: object) -> Any:
        """Call a function of kernel32 that returns a handle or a truth value."""
        import ctypes

        function = getattr(ctypes.WinDLL("kernel32", use_last_error=True), name)
        if not (result := function(*arguments)):  # handles have 32 significant bits
            raise ctypes.WinError(ctypes.get_last_error())
        return ctypes.c_void_p(result)

    @contextmanager
    def _job(function: str, lifeline: int, *arguments: object) -> Iterator[Any]:
        handle = _kernel(function, *arguments, f"streambus-{lifeline}")
        try:
            yield handle
        finally:
            _kernel("CloseHandle", handle)


def page_wiped_by_fork() -> mmap.mmap | None:
    """A page that is zero in a forked child, if this system has such pages (``madvise(2)``)."""
    if sys.platform == "linux":
        import mmap

        with suppress(OSError):  # before Linux 4.14, or in a sandbox
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            try:
                page.madvise(-1)  # an emulator that accepts this also ignores valid advice
            except OSError:
                page.madvise(_MADV_WIPEONFORK)
                return page
    return None


def can_measure_memory() -> bool:
    """Whether ``/proc`` reports the memory of other processes."""
    return sys.platform == "linux" and os.path.exists("/proc/self/statm")


def reader_loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """A factory of event loops that have ``add_reader``; None if the default loop has it."""
    import asyncio

    return asyncio.SelectorEventLoop if sys.platform == "win32" else None


def keep_exit_codes() -> None:
    """Undo a launcher's ignoring of SIGCHLD, under which every subprocess seems to succeed."""
    import signal

    if sys.platform != "win32":
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def reap_orphans(child_pids: Container[int | None]) -> None:
    """Reap ended processes, except the children, whose exit codes the supervisor needs."""
    if sys.platform == "linux":
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        with suppress(ChildProcessError):
            while (ended := os.waitid(os.P_ALL, 0, flags)) and ended.si_pid not in child_pids:
                os.waitpid(ended.si_pid, 0)


@contextmanager
def open_lifeline() -> Iterator[int]:
    """Yield the number that a child needs for `die_with_parent`, for that child's life."""
    if sys.platform == "win32":
        lifeline = int.from_bytes(os.urandom(16))
        with _job("CreateJobObjectW", lifeline, None) as job:
            limits = _JOB_KILL_ON_CLOSE
            _kernel("SetInformationJobObject", job, _JOB_EXTENDED_LIMITS, limits, len(limits))
            yield lifeline
        return
    theirs, ours = os.pipe()
    try:
        yield theirs
    finally:
        os.close(theirs)
        os.close(ours)


def own_python() -> tuple[str, dict[str, str] | None]:
    """The program and the ``env`` that start this Python as the direct child of this process.

    On Windows, a virtual environment's python.exe only launches the real one, which has another
    process id and ends a little later. It is bypassed as in ``multiprocessing.popen_spawn_win32``.
    """
    if sys.platform == "win32" and sys._base_executable != sys.executable:
        return sys._base_executable, os.environ | {"__PYVENV_LAUNCHER__": sys.executable}
    return sys.executable, None


async def start_child(
    arguments: list[str], channel: socket.socket, lifeline: int
) -> asyncio.subprocess.Process:
    """Start Python in a new process group, and pass it a socket for `open_channel`."""
    import asyncio
    import subprocess

    if sys.platform == "win32":
        program, variables = own_python()  # WSADuplicateSocket shares a socket with one process id
        process = await asyncio.create_subprocess_exec(
            *(program, *arguments),
            stdin=subprocess.PIPE,
            env=variables,
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
        )
        with closing(process.stdin):
            process.stdin.write(channel.share(process.pid))
        return process
    return await asyncio.create_subprocess_exec(
        *(sys.executable, *arguments),
        stdin=subprocess.DEVNULL,
        pass_fds=(channel.fileno(), lifeline),
        process_group=0,
    )


def open_channel(channel_fd: int) -> socket.socket:
    """In a child, return the socket of `start_child`. Subprocesses and forks do not keep it."""
    import socket

    if sys.platform == "win32":
        channel = socket.fromshare(sys.stdin.buffer.read())
    else:
        channel = socket.socket(fileno=channel_fd)
        os.register_at_fork(after_in_child=channel.close)
    channel.set_inheritable(False)
    return channel


def abort_process(pid: int, lifeline: int | None) -> None:
    """Make even a stopped child print its stacks and die. On Windows it dies without them."""
    import signal

    if sys.platform == "win32":
        kill_group(pid, lifeline)
        return
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGVTALRM)
        os.kill(pid, signal.SIGCONT)


def kill_group(pid: int, lifeline: int | None) -> None:
    """Kill a child and its subprocesses."""
    import signal

    if sys.platform == "win32":
        assert lifeline is not None
        opened = _job("OpenJobObjectW", lifeline, _JOB_TERMINATE, False)
        with suppress(FileNotFoundError), opened as job:
            _kernel("TerminateJobObject", job, 1)
        return
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def prepare_child() -> None:
    """Print the stacks on a crash or on `abort_process`, even while a thread holds the GIL."""
    import faulthandler
    import signal

    faulthandler.enable(2)
    if sys.platform != "win32":
        for number in (signal.SIGTTIN, signal.SIGTTOU):  # a terminal stops a background group
            signal.signal(number, signal.SIG_IGN)
        faulthandler.register(signal.SIGVTALRM, 2, chain=True)


def die_with_parent(lifeline_fd: int) -> None:
    """Kill this process group when the parent's end of the lifeline closes.

    Linux and Windows do that themselves, so code that holds the GIL cannot delay it. Unlike
    ``PR_SET_PDEATHSIG``, this also ends the subprocesses.
    """
    if sys.platform == "win32":
        try:
            with _job("OpenJobObjectW", lifeline_fd, _JOB_ASSIGN_PROCESS, False) as job:
                _kernel("AssignProcessToJobObject", job, _kernel("GetCurrentProcess"))
        except FileNotFoundError:  # the parent has ended already
            os._exit(1)
        return
    import fcntl
    import signal
    import threading

    os.set_inheritable(lifeline_fd, False)
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline_fd, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lifeline_fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline_fd, fcntl.F_SETFL, os.O_ASYNC)
        die_if_orphaned(lifeline_fd)
    else:
        threading.Thread(target=die_if_orphaned, args=(lifeline_fd, None), daemon=True).start()


def die_if_orphaned(lifeline_fd: int, timeout_s: float | None = 0) -> None:
    """Kill this process group if the parent's end of the lifeline closes within the timeout.

    A child calls this before it exits because its channel has closed. On macOS it could otherwise
    exit before the thread of `die_with_parent` has run, and leave its subprocesses running.
    """
    import signal

    if sys.platform != "win32" and wait_readable([lifeline_fd], timeout_s):
        os.killpg(0, signal.SIGKILL)
