"""Settings of a broker process: one typed table, safe defaults, limits on everything."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

from streambus_broker._compat import ConfigAliases, accept_renamed_settings
from streambus_broker.config.addresses import (
    OFF,
    check_address,
    check_optional_address,
    check_origins,
    check_voters,
    is_loopback,
    parse_voters,
    problem_of,
    split_address,
)
from streambus_broker.config.listeners import (
    DEFAULT,
    HTTP,
    KAFKA,
    parse_listeners,
    parse_names,
    shared_addresses,
    unknown_names,
)
from streambus_broker.config.principal_rules import parse_rules
from streambus_broker.config.processes import as_text, check_processes
from streambus_broker.config.table import (
    DAY_MS,
    GIB,
    HOUR_MS,
    INT64_MAX,
    KIB,
    MIB,
    MINUTE_MS,
    SECOND_MS,
    check_settings,
    setting,
    settings_of,
)
from streambus_broker.config.topics import FLAG_DEFAULTS, TopicSettings
from streambus_broker.errors import ConfigError, SettingError
from streambus_client.errors import InputError
from streambus_client.inputs.paths import expand_path

LEVELS = ("debug", "info", "warning", "error")
COMPONENTS = ("broker", "network", "storage", "topics", "retention", "http", "cluster")
_PATHS = (
    "data_dir",
    "security",
    "server_certificate",
    "server_key",
    "client_ca",
    "oauth_keys",
    "oauth_keys_ca",
    "oauth_keys_token",
    "token",
    "backup_key",
    "tier_key",
    "link_profiles",
    "log_file",
)


class DefaultString(str):
    """A string type that marks a setting's default, to distinguish it from an explicit value."""

    __slots__ = ()


def _level_parts(text: str) -> list[str]:
    return [part for part in "".join(text.lower().split()).split(",") if part]


def _check_levels(text: str) -> str:
    for part in _level_parts(text):
        component, equals, level = part.partition("=")
        if not equals or component not in COMPONENTS or level not in LEVELS:
            return (
                f"has a part {part!r} that is not COMPONENT=LEVEL with a component of"
                f" {'|'.join(COMPONENTS)} and a level of {'|'.join(LEVELS)}"
            )
    return ""


def _check_keys(text: str) -> str:
    scheme, is_url, _ = text.partition("://")
    return (
        "is neither an https URL nor a file" if is_url and scheme != "https" else _check_path(text)
    )


def _check_data_dir(text: str) -> str:
    return _check_path(text) if text else "is empty"


def _check_path(text: str) -> str:
    try:
        expand_path(text or ".")
    except InputError as error:
        return error.problem
    return ""


def _default_of(key: str, when: str = "") -> Any:
    """Declare the flag for the default of a topic setting, with the range of that setting."""
    _, default, spec = settings_of(TopicSettings)[key]
    spec = spec._replace(help=f"{key} of topics that do not set it{when}")
    return setting(default, **spec._asdict())


@accept_renamed_settings
@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerConfig(ConfigAliases):
    """The configuration of one broker, validated on construction.

    Raises:
        ConfigError: A value is wrong, or a non-loopback bind is asked for with neither
            ``security`` nor ``insecure``.
    """

    data_dir: str = setting(
        DefaultString("streambus-data"),
        "directory that holds everything the broker stores",
        check=_check_data_dir,
    )
    listen: str = setting(
        DefaultString("127.0.0.1:9092"),
        "HOST:PORT for clients; port 0 picks a free port",
        check=check_address,
    )
    advertise: str = setting(
        "",
        "HOST:PORT advertised to clients; empty means the listen address, unless that is "
        "a wildcard address",
        check=check_optional_address,
    )
    listeners: str = setting(
        "",
        "further listeners, as NAME://HOST:PORT,...; clients get the advertised addresses of the "
        "listener that they connect to",
        check=partial(problem_of, parse_listeners),
    )
    advertised_listeners: str = setting(
        "",
        "advertised addresses of listeners, as NAME://HOST:PORT,...; a listener that is left out "
        "advertises its bound address",
        check=partial(problem_of, parse_listeners),
    )
    inter_broker_listener: str = setting(
        DEFAULT, "name of the listener that other brokers connect to; 'default' is listen"
    )
    sasl_plaintext_listeners: str = setting(
        "",
        "names of the listeners that also accept SASL_PLAINTEXT: clients log in, but nothing is "
        "encrypted",
    )
    kafka_listen: str = setting(
        DefaultString(OFF),
        "HOST:PORT of a separate port for Kafka clients; port 0 picks a free port; an explicit "
        "'off' refuses Kafka clients on every port",
        check=check_optional_address,
    )
    kafka_advertise: str = setting(
        "",
        "HOST:PORT advertised to Kafka clients; empty means the bound kafka_listen address",
        check=check_optional_address,
    )
    kafka_shared_port: bool = setting(
        True, "serve Kafka clients on the same ports as StreamBus's own clients"
    )
    kafka_sasl_plaintext: bool = setting(
        False,
        "also accept SASL_PLAINTEXT on kafka_listen: clients log in, but nothing is encrypted",
    )
    kafka_check_records: bool = setting(
        True, "validate each batch from Kafka clients; consumers cannot read past an invalid batch"
    )
    http: str = setting(
        DefaultString("127.0.0.1:9192"),
        "HOST:PORT for health and metrics, or 'off'; port 0 picks a free port",
        check=check_optional_address,
    )
    http_connections_max: int = setting(
        1024,
        "maximum connections to the HTTP port, besides event streams; half of them may have a "
        "request in progress, and further requests get status 503",
        minimum=16,
        maximum=100_000,
    )
    http_idle_timeout_ms: int = setting(
        75 * SECOND_MS,
        "time in ms for which an HTTP connection stays open after a response; keep it above the "
        "idle timeout of a proxy or load balancer",
        minimum=100,
        maximum=24 * HOUR_MS,
    )
    http_api: bool = setting(
        False, "serve the API that writes, reads and follows records, under /v1 on the HTTP port"
    )
    http_api_origins: str = setting(
        "",
        "origins of the web pages that may use the HTTP API, as "
        "https://app.example.com,http://localhost:3000",
        check=check_origins,
    )
    http_api_streams_max: int = setting(
        256, "maximum open event streams of the HTTP API", minimum=1, maximum=10_000
    )
    console_name: str = setting(
        "",
        "cluster name in the console's banner, which is red if the name contains 'prod'; "
        "empty means the cluster id",
    )
    console_writes: bool = setting(
        False, "allow changes through the console, subject to the user's permissions"
    )
    security: str = setting(
        "",
        "folder with this broker's certificates, created by `streambus security init`; "
        "empty means 'security' in data_dir, if that exists",
        check=_check_path,
    )
    security_optional: bool = setting(
        False,
        "also accept clients and brokers without certificates, and give them full "
        "access; use only while migrating a running cluster to TLS",
    )
    server_certificate: str = setting(
        "",
        "PEM file with an ordinary server certificate and its intermediate CAs, which clients see "
        "instead of the broker's own; reloaded when it changes",
        check=_check_path,
    )
    server_key: str = setting(
        "",
        "PEM file with the unencrypted key of server_certificate; empty means that file has it",
        check=_check_path,
    )
    server_certificate_listeners: str = setting(
        "",
        "names of the listeners that present server_certificate, where 'kafka' is kafka_listen and "
        "'http' the HTTP port; empty means all but inter_broker_listener",
    )
    client_ca: str = setting(
        "",
        "PEM file with further CAs, whose client certificates name a user by their subject, and "
        "never a broker or admin; reloaded when it changes",
        check=_check_path,
    )
    principal_mapping_rules: str = setting(
        "",
        "how the subjects from client_ca map to user names, as Kafka's "
        "ssl.principal.mapping.rules; empty means the whole subject",
        check=partial(problem_of, parse_rules),
    )
    session_ms_max: int = setting(
        HOUR_MS,
        "time in ms after which a client must re-authenticate; clients do so " "automatically",
        minimum=SECOND_MS, maximum=INT64_MAX, unlimited=True,
    )  # fmt: skip
    oauth_issuer: str = setting("", "expected issuer of OAuth tokens (the 'iss' claim)")
    oauth_audience: str = setting("", "expected audience of OAuth tokens (the 'aud' claim)")
    oauth_keys: str = setting(
        "",
        "location of the issuer's public keys (JWKS): an https URL or a file",
        check=_check_keys,
    )
    oauth_keys_ca: str = setting(
        "",
        "file with the CAs that verify the oauth_keys URL; empty means the system's",
        check=_check_path,
    )
    oauth_keys_token: str = setting(
        "", "file with a bearer token to send to the oauth_keys URL", check=_check_path
    )
    oauth_audience_claim: str = setting(
        "aud", "token claim that must contain oauth_audience; 'scope' for tokens without 'aud'"
    )
    oauth_claim: str = setting("sub", "token claim that contains the user name")
    insecure: bool = setting(
        False, "allow a non-loopback address although there are no certificates"
    )
    stay_secured: bool = setting(
        False,
        "refuse to start without certificates if data_dir has ever run with them; otherwise "
        "such a start logs a warning",
    )
    audit_bytes_max: int = setting(
        256 * MIB,
        "maximum size in bytes of the audit log, which only a broker with certificates "
        "writes; the oldest entries are deleted first",
        minimum=MIB,
        maximum=INT64_MAX,
    )
    node_id: int = setting(
        1, "unique id of this broker in its cluster", minimum=1, maximum=2**31 - 1
    )

    voters: str = setting(
        "",
        "initial voters of a multi-broker cluster, identical on each broker: "
        "1@HOST:PORT,2@HOST:PORT,3@HOST:PORT; used only if data_dir is empty",
        check=check_voters,
    )
    join: str = setting(
        "",
        "HOST:PORT of a broker of the cluster to join; if neither this nor 'voters' is "
        "set, an empty data_dir bootstraps a new cluster",
        check=check_optional_address,
    )
    token: str = setting(
        "",
        "file with a join token from `streambus security token`, which a new broker "
        "exchanges for its certificate",
        check=_check_path,
    )
    rack: str = setting(
        "",
        "rack of this broker; replicas and voters are spread across racks, and consumers fetch "
        "from a replica in their own rack",
    )
    host_id: str = setting(
        "",
        "name of the machine, if several brokers run on it; no two replicas or voters are placed "
        "on one host; empty: this broker is a host of its own",
    )
    processes: str = setting(
        DefaultString("1"),
        "number of broker processes, or 'auto' for one per core; they use consecutive ports; if "
        "this is not set, a data directory keeps the number that it has",
        check=check_processes,
    )
    process_hang_timeout_ms: int = setting(
        20 * SECOND_MS,
        "time in ms until one of several processes is replaced if it neither answers nor works",
        minimum=SECOND_MS, maximum=24 * HOUR_MS,
    )  # fmt: skip
    broker_timeout_ms: int = setting(
        1800,
        "time in ms without a heartbeat until a broker is fenced",
        minimum=200,
        maximum=HOUR_MS,
    )
    replica_lag_ms_max: int = setting(
        10 * SECOND_MS,
        "time in ms after which a replica that has not caught up leaves the in-sync set",
        minimum=100,
        maximum=HOUR_MS,
    )
    leader_balance_ms: int = setting(
        30 * SECOND_MS,
        "interval in ms between preferred leader elections",
        minimum=100,
        maximum=24 * HOUR_MS,
    )
    finalize_upgrade_after_ms: int = setting(
        DAY_MS,
        "time in ms after all brokers are upgraded until the controller finalizes the "
        "upgrade; no downgrade is possible afterwards",
        minimum=0,
        maximum=365 * DAY_MS,
        unlimited=True,
    )
    replication_throttle_bytes_per_s: int = setting(
        -1, "bytes per second sent to replicas that are not in sync", minimum=1, maximum=INT64_MAX,
        unlimited=True,
    )  # fmt: skip

    backup_key: str = setting(
        "",
        "file with the backup encryption key from `streambus backup key`, identical on "
        "each broker; empty disables encryption",
        check=_check_path,
    )
    backup_interval_ms: int = setting(
        3_000,
        "interval in ms between a backup's uploads; a longer one means fewer requests to the"
        " store, and more records lost in a disaster",
        minimum=100,
        maximum=60_000,
    )
    backup_rehearsal_ms: int = setting(
        HOUR_MS,
        "interval in ms between the controller's restore tests of the backup",
        minimum=1_000,
        maximum=365 * DAY_MS,
        unlimited=True,
    )
    backup_rehearsal_bytes: int = setting(
        128 * MIB, "bytes of objects that a restore test reads", minimum=MIB, maximum=INT64_MAX
    )
    backup_compaction_lag_ms: int = setting(
        600_000,
        "time in ms for which new records are not compacted, so that a backup can save them",
        minimum=1_000,
        maximum=INT64_MAX,
    )
    tier_key: str = setting(
        "",
        "file with the encryption key of tiered storage, from `streambus backup key`, identical on "
        "each broker; empty disables encryption",
        check=_check_path,
    )
    tier_cache_bytes: int = setting(
        32 * MIB, "bytes of memory for data read from tiered storage", minimum=0, maximum=INT64_MAX
    )
    tier_segment_bytes: int = setting(
        32 * MIB, "bytes of batches in a full segment of tiered storage",
        minimum=1, maximum=1024 * MIB,
    )  # fmt: skip
    tier_upload_interval_ms: int = setting(
        HOUR_MS, "time in ms for which records past their local retention wait for a full segment",
        minimum=0, maximum=365 * DAY_MS,
    )  # fmt: skip
    tier_local_delay_ms: int = setting(
        300_000,
        "time in ms for which uploaded records also stay on the local disk; meanwhile the cluster "
        "notices if a copy of it has taken over the store",
        minimum=0, maximum=365 * DAY_MS,
    )  # fmt: skip
    tier_delete_delay_ms: int = setting(
        DAY_MS,
        "time in ms for which tiered storage keeps unreferenced objects; an upload that takes "
        "longer is repeated",
        minimum=0, maximum=365 * DAY_MS,
    )  # fmt: skip
    link_profiles: str = setting(
        "",
        "folder with a client profile for each secured cluster that links copy from; empty for"
        " link-profiles in the data directory",
        check=_check_path,
    )

    log_file: str = setting("", "path of the log file; empty means stderr", check=_check_path)
    log_file_bytes_max: int = setting(
        64 * MIB, "bytes after which the log file is rotated", minimum=KIB, maximum=INT64_MAX
    )
    log_files_max: int = setting(
        5, "number of rotated log files to keep, named FILE.1 and so on", minimum=1, maximum=1000
    )
    log_level: str = setting("info", "least severe level that is logged", choices=LEVELS)
    log_levels: str = setting(
        "", "levels per component, as network=debug,storage=warning", check=_check_levels
    )
    tracing: str = setting(
        "off",
        "OpenTelemetry traces: 'otlp' exports them as configured by the OTEL_* variables",
        choices=("off", "otlp"),
    )

    request_bytes_max: int = setting(
        16 * MIB,
        "largest request in bytes; at the default, Kafka requests and imports may have 100 MiB",
        minimum=64 * KIB,
        maximum=GIB,
    )
    handshake_request_bytes_max: int = setting(
        64 * KIB, "largest request in bytes before the handshake", minimum=KIB, maximum=MIB
    )
    connections_max: int = setting(10_000, "maximum connections", minimum=1, maximum=1_000_000)
    connections_per_address_max: int = setting(
        256, "maximum connections from one address", minimum=1, maximum=1_000_000
    )
    connections_new_per_address_per_s_max: int = setting(
        50,
        "new connections from one address per second; bursts up to connections_per_address_max",
        minimum=1,
        maximum=1_000_000,
    )
    idle_timeout_ms: int = setting(
        10 * MINUTE_MS, "idle time in ms after which a connection is closed", minimum=100,
        maximum=24 * HOUR_MS,
    )  # fmt: skip
    handshake_timeout_ms: int = setting(
        10 * SECOND_MS, "time in ms to finish the handshake", minimum=100, maximum=HOUR_MS
    )
    frame_timeout_ms: int = setting(
        30 * SECOND_MS,
        "time in ms for each 16 KiB of an unfinished request",
        minimum=100,
        maximum=HOUR_MS,
    )
    queued_bytes_per_connection_max: int = setting(
        32 * MIB, "bytes of responses queued for one connection before its reading pauses",
        minimum=64 * KIB, maximum=16 * GIB,
    )  # fmt: skip
    queued_bytes_max: int = setting(
        256 * MIB, "bytes of requests and responses held for all clients; near it, fetches shrink "
        "or wait, and reading pauses",
        minimum=MIB, maximum=256 * GIB,
    )  # fmt: skip
    fetch_wait_ms_max: int = setting(
        30 * SECOND_MS, "longest time in ms that a fetch may wait", minimum=0, maximum=HOUR_MS
    )
    fetch_bytes_max: int = setting(
        16 * MIB, "maximum record bytes in a fetch response", minimum=KIB, maximum=GIB
    )
    fetch_session_partitions_max: int = setting(
        50_000, "maximum partitions in all fetch sessions of consumers; further consumers fetch "
        "without a session",
        minimum=0, maximum=100_000_000,
    )  # fmt: skip
    busy_poll_us: int = setting(
        50, "time in µs to busy-poll for the next request, if a core is idle",
        minimum=0, maximum=1000,
    )  # fmt: skip
    shutdown_timeout_ms: int = setting(
        10 * SECOND_MS, "time in ms to finish accepted requests on shutdown", minimum=0,
        maximum=HOUR_MS,
    )  # fmt: skip

    auto_create_topics: bool = setting(False, "create a topic on the first produce to it")
    auto_create_queues: bool = setting(
        True, "let a joining consumer create a queue or share group, or add a topic to one"
    )
    producers_per_partition_max: int = setting(
        2_000,
        "idempotent producers per partition with unpacked state; up to 50,000 more are packed,"
        " and then new ones wait",
        minimum=10, maximum=1_000_000,
    )  # fmt: skip
    producers_max: int = setting(
        100_000,
        "idempotent producers per broker with unpacked state, about 1 KB each; up to a million"
        " more are packed, and then new ones wait",
        minimum=10, maximum=100_000_000,
    )  # fmt: skip
    producers_evict_when_full: bool = setting(
        False,
        "forget the longest idle producers instead of making new ones wait; a retry of a forgotten"
        " producer may be stored twice",
    )
    producer_idle_ms_max: int = setting(
        DAY_MS,
        "time in ms after which a partition expires the state of an idle producer; retries are"
        " recognised for at least 15 minutes",
        minimum=SECOND_MS, maximum=INT64_MAX,
    )  # fmt: skip
    group_retention_ms: int = setting(
        30 * DAY_MS, "time in ms without members after which a group's offsets expire",
        minimum=SECOND_MS, maximum=INT64_MAX,
    )  # fmt: skip
    groups_max: int = setting(
        500_000, "maximum groups and queues; each partition of the coordination log holds an "
        "equal share",
        minimum=1, maximum=INT64_MAX,
    )  # fmt: skip
    metrics_empty_group_offsets_max: int = setting(
        5_000, "maximum offsets of groups without members in a broker's lag metrics; the groups "
        "that were used last are reported",
        minimum=0, maximum=INT64_MAX,
    )  # fmt: skip
    transaction_timeout_ms: int = setting(
        MINUTE_MS, "time in ms that a transaction may be open before it is aborted",
        minimum=SECOND_MS, maximum=DAY_MS,
    )  # fmt: skip
    transaction_outcomes_max: int = setting(
        20_000, "maximum transactional producers per user or address at one coordinator",
        minimum=10, maximum=10_000_000,
    )  # fmt: skip
    queue_waiting_records_max: int = setting(
        1_000_000,
        "delayed and retrying records on this broker above which queues stop reading new records; "
        "partitions with under 1% of this number continue",
        minimum=100, maximum=1_000_000_000,
    )  # fmt: skip
    default_partitions: int = setting(
        1, "default partition count of new topics", minimum=1, maximum=10_000
    )
    default_replication_factor: int = setting(
        -1,
        "default replication factor of new topics; -1 means 3, or the number of brokers "
        "if that is lower",
        minimum=1,
        maximum=32_767,
        unlimited=True,
    )
    partitions_max: int = setting(
        20_000, "maximum number of partitions across all topics", minimum=1, maximum=1_000_000
    )
    default_retention_ms: int = _default_of("retention_ms")
    default_retention_bytes: int = _default_of("retention_bytes")
    default_max_message_bytes: int = _default_of("max_message_bytes")
    default_compression: str = _default_of("compression")
    default_message_timestamp_type: str = _default_of("message_timestamp_type")
    default_min_insync_replicas: int = _default_of("min_insync_replicas", " when they are created")
    default_cleanup_policy: str = _default_of("cleanup_policy")
    default_delete_retention_ms: int = _default_of("delete_retention_ms")
    default_min_compaction_lag_ms: int = _default_of("min_compaction_lag_ms")
    default_max_compaction_lag_ms: int = _default_of("max_compaction_lag_ms")
    retention_check_ms: int = setting(
        MINUTE_MS,
        "interval in ms between retention and compaction runs",
        minimum=10,
        maximum=24 * HOUR_MS,
    )

    scrub_interval_ms: int = setting(
        7 * DAY_MS,
        "time in ms between the end of one scrub of all stored data and the start of the next",
        minimum=100,
        maximum=365 * DAY_MS,
        unlimited=True,
    )
    scrub_bytes_per_s: int = setting(
        4 * MIB, "bytes per second read by a scrub", minimum=KIB, maximum=INT64_MAX
    )

    disk_free_bytes_min: int = setting(
        -1,
        "free bytes on the data directory's disk below which records are refused; -1 means 256 MiB,"
        " or a tenth of the disk where that is less",
        minimum=0, maximum=INT64_MAX, unlimited=True,
    )  # fmt: skip
    memtable_bytes: int = setting(
        16 * MIB, "memtable size in bytes before a flush to a table file", minimum=64 * KIB,
        maximum=4 * GIB,
    )  # fmt: skip
    purge_delay_ms: int = setting(
        6 * HOUR_MS, "longest time in ms before files with deleted records are rewritten",
        minimum=1000, maximum=365 * 24 * HOUR_MS,
    )  # fmt: skip
    block_cache_bytes: int = setting(
        8 * MIB, "bytes of table blocks kept in memory", minimum=0, maximum=256 * GIB
    )
    tail_cache_bytes: int = setting(
        16 * MIB, "bytes of the newest batches cached in memory for caught-up consumers",
        minimum=0, maximum=256 * GIB,
    )  # fmt: skip
    purge_deleted_topics_at_once: bool = setting(
        False,
        "rewrite all files that a deleted topic or a moved replica shares with others at once,"
        " instead of within purge_delay_ms",
    )

    def __post_init__(self) -> None:
        object.__setattr__(self, "processes", as_text(self.processes))
        check_settings(self)
        for key in _PATHS:
            if (path := getattr(self, key)).startswith("~"):
                object.__setattr__(self, key, expand_path(path))
        problems = [
            SettingError(
                key,
                value,
                "is reachable from other machines, and this broker has no certificates",
                "create them with `streambus security init`, listen on 127.0.0.1, or accept the "
                "risk with insecure = true (--insecure)",
            )
            for key, value in (
                ("listen", self.listen),
                *(("listeners", each) for each in parse_listeners(self.listeners).values()),
                ("kafka_listen", self.kafka_listen or OFF),
                ("http", self.http or OFF),
            )
            if not (self.insecure or ((self.security or self.token) and not self.security_optional))
            and value != OFF
            and not is_loopback(split_address(value)[0])
        ]
        problems += self._listener_problems()
        problems += self._certificate_problems()
        oauth = {"oauth_issuer": self.oauth_issuer, "oauth_audience": self.oauth_audience}
        oauth["oauth_keys"] = self.oauth_keys
        if any(oauth.values()) or self.oauth_keys_ca or self.oauth_keys_token:
            remedy = "without it the broker would accept tokens meant for other services"
            problems += [
                SettingError(
                    key, value, "is missing, although other oauth settings are set", remedy
                )
                for key, value in oauth.items()
                if not value
            ]
        if self.token and not self.join:
            remedy = "name a broker of the cluster with join = HOST:PORT (--join)"
            problems.append(SettingError("token", self.token, "is set without join", remedy))
        if self.voters and self.join:
            remedy = "set voters on initial brokers, and join on later ones"
            problems.append(SettingError("join", self.join, "is set together with voters", remedy))
        if self.voters and self.node_id not in parse_voters(self.voters):
            remedy = "set node_id to the id listed with this broker's address in voters"
            problems.append(
                SettingError("node_id", self.node_id, "is not among the voters", remedy)
            )
        voters = parse_voters(self.voters) if self.voters else {}
        own_addresses = set(
            map(split_address, (self.listen, *self.advertised_addresses().values()))
        )
        for number, address in voters.items():
            if number != self.node_id and address in own_addresses:
                remedy = f"is this broker {number}? Then node_id = {number} (--node-id {number})"
                problem = f"is not the id that voters lists for the address {self.listen}"
                problems.append(SettingError("node_id", self.node_id, problem, remedy))
        if problems:
            raise ConfigError(problems)

    def _listener_problems(self) -> list[SettingError]:
        listeners = self.listen_addresses()
        used = {
            "advertised_listeners": list(parse_listeners(self.advertised_listeners)),
            "inter_broker_listener": [self.inter_broker_listener.lower() or DEFAULT],
            "sasl_plaintext_listeners": parse_names(self.sasl_plaintext_listeners),
        }
        return [*unknown_names(listeners, used), *shared_addresses(listeners)]

    def _certificate_problems(self) -> list[SettingError]:
        key, names = "server_certificate_listeners", parse_names(self.server_certificate_listeners)
        problems = [*unknown_names(self.listen_addresses() | {KAFKA: "", HTTP: ""}, {key: names})]
        if (for_peers := self.inter_broker_listener.lower() or DEFAULT) in names:
            problem = "is the inter-broker listener, which must present the broker's certificate"
            remedy = "add a listener for the clients, or change inter_broker_listener"
            problems.append(SettingError(key, for_peers, problem, remedy))
        for dependent, needed in (
            ("server_key", "server_certificate"),
            (key, "server_certificate"),
            ("principal_mapping_rules", "client_ca"),
        ):
            if (value := getattr(self, dependent)) and not getattr(self, needed):
                problem, remedy = f"is set without {needed}", "set both or neither"
                problems.append(SettingError(dependent, value, problem, remedy))
        return problems

    def server_certificate_names(self) -> set[str]:
        """Return the names of the listeners that present ``server_certificate``."""
        if not self.server_certificate:
            return set()
        names = parse_names(self.server_certificate_listeners)
        for_peers = self.inter_broker_listener.lower() or DEFAULT
        return set(names or (*self.listen_addresses(), KAFKA, HTTP)) - {for_peers}

    def listen_addresses(self) -> dict[str, str]:
        """Return the addresses of ``listen`` and ``listeners``, by listener name."""
        return {DEFAULT: self.listen, **parse_listeners(self.listeners)}

    def advertised_addresses(self) -> dict[str, str]:
        """Return the address that each of those advertises; port 0 stands for the bound port."""
        default = {} if self.advertise in ("", OFF) else {DEFAULT: self.advertise}
        return self.listen_addresses() | default | parse_listeners(self.advertised_listeners)

    def allows_sasl_plaintext(self, listener: str) -> bool:
        """Whether the clients of a listener may log in without TLS."""
        if listener == KAFKA:
            return self.kafka_sasl_plaintext
        return listener in parse_names(self.sasl_plaintext_listeners)

    def topic_defaults(self) -> TopicSettings:
        """Return the default topic settings."""
        return TopicSettings(**{key: getattr(self, f"default_{key}") for key in FLAG_DEFAULTS})

    @property
    def large_request_bytes_max(self) -> int:
        """The limit for Kafka clients and imports: Kafka's default, unless the setting differs."""
        return 100 * MIB if self._is_default("request_bytes_max") else self.request_bytes_max

    @property
    def has_kafka_port(self) -> bool:
        """Whether Kafka clients have a separate port."""
        return self.kafka_listen not in ("", OFF)

    @property
    def is_kafka_off(self) -> bool:
        """Whether ``kafka_listen`` was explicitly turned off."""
        return self.kafka_listen == OFF and not isinstance(self.kafka_listen, DefaultString)

    @property
    def shares_ports(self) -> bool:
        """Whether the native ports also serve Kafka clients."""
        return self.kafka_shared_port and not self.is_kafka_off

    @property
    def has_default_address_limits(self) -> bool:
        """Whether both per-address connection limits are unchanged."""
        keys = ("connections_per_address_max", "connections_new_per_address_per_s_max")
        return all(map(self._is_default, keys))

    def _is_default(self, key: str) -> bool:
        _, default, _ = settings_of(BrokerConfig)[key]
        return bool(getattr(self, key) == default)

    def levels(self) -> dict[str, str]:
        """Return the log level of each component."""
        chosen = dict.fromkeys(COMPONENTS, self.log_level)
        for part in _level_parts(self.log_levels):
            component, _, level = part.partition("=")
            chosen[component] = level
        return chosen
