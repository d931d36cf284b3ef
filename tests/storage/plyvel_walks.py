"""Record random walks of plyvel's iterators: ``python -m tests.storage.plyvel_walks``.

Writes plyvel_walks.json, with which `test_plyvel` compares ours. Needs ``pip install plyvel``, and
is run again only to change the walks. Keys are letters, so that JSON can hold them.

Against its documentation, plyvel 1.5 may return a key outside a range, or lose the last key. That
happens with non-default inclusion of the range's ends, or after a seek beyond them.
`documented_results` detects such walks, which are omitted.
"""

from __future__ import annotations

import json
import random
import tempfile
from pathlib import Path
from typing import Any

RECORD = Path(__file__).with_name("plyvel_walks.json")
KEYS = ("a", "aa", "ab", "b", "ba", "bb", "bbb", "c", "cc")
STEPS = ("next", "next", "next", "prev", "prev", "seek", "seek_to_start", "seek_to_stop")


def fill(database: Any) -> None:
    """Store each key as its own value."""
    for key in KEYS:
        database.put(key.encode(), key.encode())


def arguments_of(source: random.Random) -> dict[str, Any]:
    """Return random arguments of an iterator."""
    given: dict[str, Any] = {"reverse": source.random() < 0.5}
    if source.random() < 0.3:
        return {**given, "prefix": source.choice(("a", "b", "bb", "d", ""))}
    first, second = sorted(source.choices((*KEYS, "0", "bc", "d"), k=2))
    if source.random() < 0.6:
        given |= {"start": first, "include_start": source.random() < 0.5}
    if source.random() < 0.6:
        given |= {"stop": second, "include_stop": source.random() < 0.5}
    return given


def walk(database: Any, given: dict[str, Any], steps: list[list[str]]) -> list[str | None]:
    """Return each step's key: "-" at either end, None for a step without a result."""
    encoded = {k: v.encode() if isinstance(v, str) else v for k, v in given.items()}
    iterator = database.iterator(include_value=False, **encoded)
    answers: list[str | None] = []
    for name, *target in steps:
        try:
            if name == "next":
                answers.append(next(iterator).decode())
            else:
                answer = getattr(iterator, name)(*(key.encode() for key in target))
                answers.append(None if answer is None else answer.decode())
        except StopIteration:
            answers.append("-")
    iterator.close()
    return answers


def documented_results(given: dict[str, Any], steps: list[list[str]]) -> list[str | None]:
    """Return the results that plyvel documents: an iterator is positioned between two keys."""
    start, stop = given.get("start", ""), given.get("stop", "~")
    keys = [
        key
        for key in KEYS
        if key.startswith(given.get("prefix", ""))
        and (start < key or (start == key and given.get("include_start", True)))
        and (key < stop or (key == stop and given.get("include_stop", False)))
    ]
    at = len(keys) if given["reverse"] else 0
    answers: list[str | None] = []
    for name, *target in steps:
        if name in ("next", "prev"):
            back = (name == "prev") != given["reverse"]
            place = at - 1 if back else at
            is_there = 0 <= place < len(keys)
            answers.append(keys[place] if is_there else "-")
            at += (-1 if back else 1) if is_there else 0
            continue
        answers.append(None)
        if name == "seek":
            at = sum(key < target[0] for key in keys)
        else:
            at = 0 if name == "seek_to_start" else len(keys)
    return answers


def main() -> None:
    """Run the walks on plyvel and save the results."""
    import plyvel

    source = random.Random(1)
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        database = plyvel.DB(folder, create_if_missing=True)
        fill(database)
        for _ in range(250):
            given = arguments_of(source)
            names = source.choices(STEPS, k=source.randrange(3, 14))
            steps = [[n, source.choice((*KEYS, "bc"))] if n == "seek" else [n] for n in names]
            answers = walk(database, given, steps)
            if answers == documented_results(given, steps):
                rows.append([given, steps, answers])
        database.close()
    text = ",\n".join(json.dumps(row, separators=(",", ":")) for row in rows)
    RECORD.write_text(f"[\n{text}\n]\n", "ascii")


if __name__ == "__main__":
    main()
