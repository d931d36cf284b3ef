"""The multi-process example and the code in the guides work."""

from __future__ import annotations

import importlib.util
import json
import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from streambus_raft.testing import StateMachineFaultError, check_state_machine
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from random import Random

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "packages" / "streambus-raft"
EXAMPLE = PACKAGE / "examples" / "locks_and_values.py"
GUIDES = ROOT / "docs" / "libraries"


def run(*arguments: str | Path) -> str:
    command = [sys.executable, "-W", "error", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def code_blocks(document: Path) -> list[str]:
    """The Python that a document shows, in its order."""
    text = document.read_text(encoding="utf-8")
    return re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def test_three_processes_keep_locks_and_values_when_the_leader_is_killed() -> None:
    output = run(EXAMPLE)
    assert re.search(r"ann holds the lock with token 1; node [123] leads", output)
    assert "bob holds the lock with token 2; ann's late write was refused" in output
    assert re.search(r"node [123] is back and knows what it missed", output)


def test_the_page_about_the_example_shows_its_code() -> None:
    program = EXAMPLE.read_text(encoding="utf-8")
    blocks = code_blocks(GUIDES / "replicated-application.md")
    assert len(blocks) > 5
    for block in blocks:
        assert block in program


def example() -> Any:
    spec = importlib.util.spec_from_file_location("locks_and_values", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def example_machine() -> Any:
    return example().LocksAndValues


def test_example_rejects_bad_requests_and_keeps_serving(tmp_path):
    module = example()
    module.make_certificate(str(tmp_path))
    raft_port, port = free_ports(2)
    lines = [
        *('["lock", "a", "ann"]', '["lock", "a", "ann", "9"]', '["lock", "a", "ann", NaN]'),
        *('["set", 1, 2]', '["set", "a", 1, [], 1]', '["drop", "a", 1]', '["get"]', '["get", []]'),
        *("[]", "{}", "7", "text", "[" * 50_000, f'["set", "a", {"[" * 900}{"]" * 900}]'),
        f'["lock", "a", "ann", {10**400}]',
    ]
    command = [sys.executable, EXAMPLE, "serve", "1", tmp_path, str(raft_port), str(port), "first"]
    with subprocess.Popen(command) as process:
        try:
            module.ask([port], "who")
            with socket.create_connection(("127.0.0.1", port)) as link, link.makefile() as replies:
                for line in lines:
                    link.sendall(line.encode() + b"\n")
                    assert "error" in json.loads(replies.readline()), line
                link.sendall(bytes(70_000))
            assert module.ask([port], "lock", "a", "bob", 5) == 1
        finally:
            process.kill()


def draw_command(random: Random) -> bytes:
    """Draw commands with few locks, few owners and skewed clocks, to force conflicts."""
    name, token = random.choice("ab"), random.randint(1, 40)
    operation = random.choice(
        [
            ["lock", name, random.choice(["ann", "bob"]), random.choice([0, 0, 30])],
            ["unlock", name, token],
            ["set", "job", random.random(), name, token],
        ]
    )
    now = 1000 * random.random() ** 8  # mostly early: later a lock ends, now and then
    return json.dumps([now, *operation]).encode()


def test_example_state_machine_passes_simulation() -> None:
    def tokens_are_never_handed_out_twice(machine: Any) -> None:
        tokens = [token for _, token, _ in machine.locks.values()]
        assert len(set(tokens)) == len(tokens)
        assert max(tokens, default=0) <= machine.token

    committed = check_state_machine(
        example_machine(),
        draw_command,
        invariant=tokens_are_never_handed_out_twice,
        seeds=range(30),
    )
    assert committed > 1000


def test_token_missing_from_example_snapshot_is_detected() -> None:
    class Forgetful(example_machine()):  # type: ignore[misc]  # loaded from a file
        def restore(self, chunks: Any) -> None:
            super().restore(chunks)
            self.token = 0

    with pytest.raises(StateMachineFaultError, match="same answers"):
        check_state_machine(Forgetful, draw_command)


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (PACKAGE / "README.md", "all is there"),
        (GUIDES / "embedding-raft.md", ""),
        (GUIDES / "testing-a-state-machine.md", "same answers: node"),
        (GUIDES / "coming-from-pysyncobj-or-raftos.md", ""),
    ],
    ids=lambda each: each.stem if isinstance(each, Path) else "",
)
def test_code_of_a_document_runs(document: Path, expected: str, tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text("\n".join(code_blocks(document)), encoding="utf-8")
    assert expected in run(program)
