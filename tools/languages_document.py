"""Write ``docs/kafka/languages.md`` from the examples: ``python -m tools.languages_document``."""

from __future__ import annotations

from typing import NamedTuple

from tools import ROOT

DOCUMENT = ROOT / "docs" / "kafka" / "languages.md"
FOLDER = ROOT / "examples" / "kafka" / "quickstart"
ADDRESS = "127.0.0.1:9092"


class QuickStart(NamedTuple):
    """One language's example. The tests run ``install`` and ``run`` as the page prints them."""

    language: str
    folder: str
    client: str
    files: tuple[str, ...]
    install: str
    run: str


QUICK_STARTS = (
    QuickStart(
        "Java",
        "java",
        "Apache Kafka's own client, `org.apache.kafka:kafka-clients`",
        ("QuickStart.java",),
        "mvn -q dependency:copy-dependencies",
        f"java -cp 'target/dependency/*' QuickStart.java {ADDRESS}",
    ),
    QuickStart(
        "Go",
        "go",
        "franz-go",
        ("main.go",),
        "go mod init quickstart\ngo get github.com/twmb/franz-go/pkg/kgo@v1.22.6",
        f"go run . {ADDRESS}",
    ),
    QuickStart(
        "Node.js",
        "node",
        "KafkaJS",
        ("quickstart.mjs",),
        "npm install --no-audit --prefix . kafkajs@2.2.4",
        f"node quickstart.mjs {ADDRESS}",
    ),
    QuickStart(
        "Rust",
        "rust",
        "rdkafka, whose build needs CMake and a C++ compiler",
        ("Cargo.toml", "src/main.rs"),
        "cargo build",
        f"cargo run -q {ADDRESS}",
    ),
)
_SYNTAX = {"mjs": "javascript", "rs": "rust"}
_HEAD = """\
# Java, Go, Node.js and Rust

<!-- Written by `python -m tools.languages_document`; do not edit by hand. -->

Programs in other languages use their usual Kafka client. Start a broker:

```sh
streambus serve
```

Create the topic in a second terminal:

```sh
streambus topic create greetings
```

Each program writes a greeting, prints the records that its consumer group has not read yet, commits
and exits. `hatch run kafka:test` runs these files and commands. For a secured cluster, see
[TLS and SASL](clients.md#tls-and-sasl).
"""
_TAIL = """\
## C# and others

No C# client has been tested. Confluent.Kafka for .NET wraps librdkafka, which is tested through its
Python and Rust bindings. [Compatibility](compatibility.md) lists the supported APIs.
"""


def _section(start: QuickStart) -> str:
    folder = FOLDER / start.folder
    path = folder.relative_to(ROOT).as_posix()
    parts = [f"## {start.language}", f"[This example](../../{path}) uses {start.client}."]
    for name in start.files:
        suffix = name.rpartition(".")[2]
        source = (folder / name).read_text(encoding="utf-8")
        parts.append(f"```{_SYNTAX.get(suffix, suffix)}\n{source}```")
    return "\n\n".join([*parts, f"```sh\ncd {path}\n{start.install}\n{start.run}\n```\n"])


def render() -> str:
    """Return the page."""
    return "\n".join([_HEAD, *map(_section, QUICK_STARTS), _TAIL])


if __name__ == "__main__":
    DOCUMENT.write_text(render(), encoding="utf-8")
