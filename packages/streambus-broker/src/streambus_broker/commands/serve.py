"""``streambus serve``: run a broker until it is told to stop.

This command uses argparse, because importing typer takes as long as starting the broker. The
``streambus`` command calls `run_arguments` directly.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
from typing import TYPE_CHECKING, TextIO

from streambus_broker._compat import RENAMED_SETTINGS
from streambus_broker._version import BUILD
from streambus_broker.commands.collector import CHECK_S, FullCollections, tune_collector
from streambus_broker.commands.flags import FlagParser, Flags
from streambus_broker.commands.supervision import (
    announce,
    notify,
    reexec,
    restart_obstacle,
    stop_on_signals,
)
from streambus_broker.config.broker import BrokerConfig
from streambus_broker.config.loader import LoadedConfig, load_config
from streambus_broker.config.processes import ASSIGNMENT_VARIABLE
from streambus_broker.config.table import format_setting, settings_of
from streambus_broker.environment import wall_clock_ms
from streambus_broker.errors import (
    BrokerError,
    BrokerFailedError,
    ConfigError,
    ProcessError,
    UnsupportedSystemError,
)
from streambus_broker.network.memory import trim_heap
from streambus_broker.system import check_settings_supported, has_processes, prepare_process
from streambus_broker.telemetry.logs import LibraryLogHandler, Logger, LogSink, open_log

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.broker import Broker
    from streambus_broker.processes.agent import Agent

EXIT_OK, EXIT_FAILED, EXIT_USAGE = 0, 1, 2
_SWITCH_INTERVAL_S = 0.002
"""A round makes few system calls, so the sync thread often waits this long for the GIL."""
_RETIRE_S, _RETIRE_IDLE_S = 1.0, 60.0
SETTINGS = [*settings_of(BrokerConfig), *RENAMED_SETTINGS]
"""The settings that ``serve`` reads from environment variables.

Other commands do not warn that these variables are unknown.
"""


def run_arguments(arguments: Sequence[str]) -> int:
    """Run the command; returns the exit code.

    Args:
        arguments: The command-line arguments that follow ``streambus serve``.
    """
    gc.disable()  # imports create no garbage; enabled again once the broker is ready
    if assignment := os.environ.pop(ASSIGNMENT_VARIABLE, ""):
        return _run_supervised(assignment, arguments)
    given = vars(flags := _parse(arguments))
    path, only_checks = given.pop("config"), given.pop("check_config")
    try:
        loaded = load_config(path, os.environ, given)
    except ConfigError as exc:
        return _report_config_error(exc)
    loaded.warnings.extend(flags.warnings)
    try:
        if only_checks:
            check_settings_supported(loaded.config)
            return _check(loaded)
        prepare_process(loaded.config, is_dedicated=True)
    except UnsupportedSystemError as exc:
        sys.stderr.write(f"streambus: {exc}\n")
        return EXIT_FAILED
    try:
        stream = open_log(loaded.config)
    except ConfigError as exc:
        return _report_config_error(exc)
    log = _capture_library_logs(loaded.config, stream)
    for warning in loaded.warnings:
        log.warning("configure", warning)
    try:
        if loaded.config.processes == "1" and not has_processes(loaded.config.data_dir):
            should_restart = run(loaded.config, stream, arguments=arguments)
        else:
            from streambus_broker.commands.serve_processes import supervise

            should_restart = supervise(loaded.config, stream, lambda: _reload(arguments))
        if should_restart:
            reexec()
    except ConfigError as exc:
        return _report_config_error(exc, stream)
    except BrokerError as exc:
        _report_error(str(exc), "run", "internal", stream)
        return exc.exit_code if isinstance(exc, ProcessError) else EXIT_FAILED
    return EXIT_OK


def _reload(arguments: Sequence[str]) -> BrokerConfig:
    """Read the settings with which the command would start now."""
    given = vars(_parse(arguments))
    del given["check_config"]
    return load_config(given.pop("config"), os.environ, given).config


def _check(loaded: LoadedConfig) -> int:
    """Run ``--check-config``; return the exit code."""
    from streambus_broker.commands.settings_check import check_settings

    sys.stderr.writelines(f"warning: {each}\n" for each in loaded.warnings)
    try:
        check_settings(loaded.config)
    except ConfigError as exc:
        return _report_config_error(exc)
    except BrokerError as exc:
        _report_error(str(exc), "configure", "config", None)
        return EXIT_FAILED
    sys.stdout.write("the settings are valid\n")
    return EXIT_OK


def _run_supervised(assignment: str, arguments: Sequence[str]) -> int:
    """Run one of a supervisor's processes; return the exit code."""
    from streambus_broker.liveness.registration import RemovedBrokerError
    from streambus_broker.processes.agent import Agent
    from streambus_broker.processes.channel import Exit

    try:
        agent = Agent(assignment)
        prepare_process(agent.config, is_dedicated=True)
        _capture_library_logs(agent.config, sys.stderr)
        return Exit.RESTART if run(agent.config, sys.stderr, agent, arguments) else EXIT_OK
    except ConfigError as exc:
        return _report_config_error(exc)
    except BrokerError as exc:
        if isinstance(exc.__cause__, RemovedBrokerError):
            return Exit.REMOVED
        _report_error(str(exc), "run", "internal", None)
        return EXIT_FAILED


def _capture_library_logs(config: BrokerConfig, stream: TextIO) -> Logger:
    log = LogSink(stream, wall_clock_ms).logger("broker", config.levels())
    logging.getLogger().addHandler(LibraryLogHandler(log))
    logging.captureWarnings(capture=True)
    return log


def _report_config_error(error: ConfigError, log_stream: TextIO | None = None) -> int:
    """Print the errors in the settings, a line for each; return the exit code."""
    for problem in error.problems:
        _report_error(f"wrong configuration: {problem}", "configure", "config", log_stream)
    return EXIT_USAGE


def _report_error(text: str, operation: str, category: str, log_stream: TextIO | None) -> None:
    """Report a fatal error on stderr and in the log: as text on a terminal, otherwise as JSON."""
    for stream in {sys.stderr, log_stream or sys.stderr}:
        if stream is sys.stderr and stream.isatty():
            stream.write(f"{text}\n")
        else:
            log = Logger("broker", LogSink(stream, wall_clock_ms), "error")
            log.error(operation, text, category=category)


def run(
    config: BrokerConfig,
    log_stream: TextIO,
    agent: Agent | None = None,
    arguments: Sequence[str] = (),
) -> bool:
    """Run a broker with a valid configuration until a signal ends it.

    Args:
        config: The broker's configuration.
        log_stream: Where log lines go.
        agent: The connection to the supervisor, if this is one of several processes.
        arguments: The command's arguments, whose settings are checked before a restart.

    Returns:
        Whether a restart was requested (`streambus cluster restart`).
    """
    from streambus_broker.environment import new_event_loop

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(_serve(config, log_stream, agent, arguments))


async def _serve(
    config: BrokerConfig, log_stream: TextIO, agent: Agent | None, arguments: Sequence[str]
) -> bool:
    from streambus_broker.broker import Broker
    from streambus_broker.environment import Environment, steady_clock_s

    loop = asyncio.get_running_loop()
    stop, restart = asyncio.Event(), asyncio.Event()
    stop_on_signals(loop, stop)
    call = None if agent is None else agent.connect(stop.set)
    service = config if call is None else BrokerConfig(**await call("settings"))
    environment = Environment(
        steady_s=steady_clock_s,
        restart=restart.set,
        restart_obstacle=lambda: restart_obstacle(service, lambda: _reload(arguments)),
        call_supervisor=call,
    )
    async with Broker(config, doors=environment, log_stream=log_stream) as broker:
        # The first line on stdout tells scripts where the broker listens, as soon as it does.
        text = f"listening on {broker.address}\n"
        if config.has_kafka_port:
            text += f"listening for Kafka's clients on {broker.kafka_address}\n"
        for name, address in broker.listener_addresses.items():
            text += f"listening as {name} on {address}\n"
        if agent is None:
            announce(text)
            broker.jobs.every(_RETIRE_S, "retire_processes", lambda: _retire_processes(broker))
        else:
            await agent.report_start(broker, text)
        tune_collector()
        trim_heap()  # reading and rewriting a large manifest leaves tens of megabytes free
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
        collections = FullCollections(lambda: _count_items(broker))
        broker.jobs.every(CHECK_S, "collect_garbage", collections.check)
        waiters = {loop.create_task(one.wait()) for one in (stop, restart, broker.failed)}
        await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        for task in waiters:
            task.cancel()
        if stop.is_set() or broker.failed.is_set():  # systemd would wait for the process to end
            notify("STOPPING=1")
    if broker.failure is not None:
        raise BrokerFailedError(broker.failure) from broker.failure
    return not stop.is_set()


async def _retire_processes(broker: Broker) -> float:
    """As a single broker, take over from this host's former processes, whose folders are lost."""
    state, node_id = broker.node.state, broker.config.node_id
    if not any(state.owner(each) == node_id != each for each in state.brokers):
        return _RETIRE_IDLE_S
    from streambus_broker.processes.resizing import Resizer

    if left := await Resizer(broker.node, broker.quorum).step([0], {}):
        event = f"taking over from processes that the data directory no longer has: {left}"
        broker.node.cluster_logger.warning("resize", event, category="cluster")
    return _RETIRE_IDLE_S  # or until the metadata changes


def _count_items(broker: Broker) -> int:
    """Count the partitions, groups, offsets and connections, to estimate the expected heap size."""
    node = broker.node
    offsets = broker.coordinators.entry_count()
    return node.state.partition_count + len(node.server.connections) + offsets


def _parse(arguments: Sequence[str]) -> Flags:
    """Parse the arguments. Only the help and the hint for a wrong flag need every flag defined."""
    if not any(each.startswith(("-h", "--help")) for each in arguments):
        named = {each.partition("=")[0] for each in arguments}
        flags, unknown = _parser(named).parse_known_args(arguments, Flags())
        if not unknown:
            return flags
    return _parser().parse_args(arguments, Flags())


def _parser(named: set[str] | None = None) -> FlagParser:
    """Build a parser with a flag for every setting, or only for those whose flag is ``named``."""
    parser = FlagParser(
        "streambus serve",
        "Run a broker until SIGTERM or SIGINT; a second signal stops it at once. "
        "Settings come from the file, then from STREAMBUS_<SETTING> in the environment, "
        "then from flags; later sources take precedence. JSON log lines go to stderr.",
    )
    parser.options.add_argument("--config", metavar="FILE", help="TOML file with settings")
    parser.options.add_argument(
        "--check-config", action="store_true", help="check the settings and exit; changes nothing"
    )
    parser.options.add_argument("--version", action="version", version=f"streambus-broker {BUILD}")
    settings = dict(settings_of(BrokerConfig))
    for former, key in RENAMED_SETTINGS.items():
        kind, default, spec = settings[key]
        text = f"former name of --{key.replace('_', '-')}"
        settings[former] = kind, default, spec._replace(help=text)
    for key, (kind, default, spec) in settings.items():
        flag = f"--{key.replace('_', '-')}"
        if named is not None and named.isdisjoint((flag, f"--no{flag[1:]}")):
            continue
        if kind is bool:
            parser.options.add_argument(flag, action="store_const", const=True, help=spec.help)
            if default:
                parser.options.add_argument(
                    f"--no{flag[1:]}",
                    dest=key,
                    action="store_const",
                    const=False,
                    help=f"turn off {flag}, which is on by default",
                )
            continue
        text = format_setting(default)
        shown = f"{spec.help} [{text}]" if text else spec.help
        shown = shown.replace("%", "%%")
        parser.options.add_argument(flag, metavar="|".join(spec.choices) or "VALUE", help=shown)
    return parser
