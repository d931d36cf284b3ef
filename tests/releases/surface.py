"""Records the public surface of a release, and finds the parts missing from the current code.

A surface has sections: python, calls, settings, commands, routes, metrics and json. Each maps a
name to a list of facts, such as a class's members or a command's flags. Today's code may add names
and facts, but must keep all that a release has. In ``calls`` the list is a signature instead, and
every call that it allowed must still bind.
"""

import json
import os
import subprocess
import tempfile
from pathlib import Path

import griffe

PROBE = Path(__file__).with_name("surface_probe.py")
FILE_NAME = "surface.json"

NOT_CONSTRUCTED = {"LSMTree", "Scan", "Snapshot", "SendFuture", "AsyncSendFuture"}
"""Classes whose instances only the library creates: their constructors are not public."""

_STARS = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}
_NOT_MEMBERS = {"__init__", "__post_init__", "__slots__", "__del__", "__repr__", "__str__"}


def snapshots():
    """Release → its stored surface."""
    files = PROBE.parent.glob(f"*/{FILE_NAME}")
    return {file.parent.name: json.loads(file.read_text()) for file in files}


def write(surface, folder, file_name=FILE_NAME):
    """Write a surface into a folder, with one line for each name."""
    sections = []
    for section, names in surface.items():
        lines = [f'"{name}":{json.dumps(x, separators=(",", ":"))}' for name, x in names.items()]
        sections.append(f'"{section}":{{\n' + ",\n".join(lines) + "\n}")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / file_name).write_text("{" + ",\n".join(sections) + "}\n")


def observe(python, code):
    """Return the surface of the loaded ``code``, which is installed in ``python``."""
    with tempfile.TemporaryDirectory() as home, tempfile.TemporaryFile("w+") as log:
        environment = {k: v for k, v in os.environ.items() if not k.startswith("STREAMBUS_")}
        environment |= {"HOME": home, "XDG_CONFIG_HOME": home, "NO_COLOR": "1", "COLUMNS": "200"}
        command = [Path(python).absolute(), "-P", PROBE]
        with subprocess.Popen(
            command, cwd=home, env=environment, stdout=subprocess.PIPE, stderr=log
        ) as probe:
            output, _ = probe.communicate()
        if probe.returncode:
            log.seek(0)
            raise RuntimeError(f"the probe failed:\n{log.read()[-4000:]}")
    return _completed(json.loads(output), code)


def describe(python, code, names):
    """Return the sections python and calls for those of the dotted names that exist."""
    command = [Path(python).absolute(), "-P", PROBE, *sorted(names)]
    return _completed(json.loads(subprocess.check_output(command)), code)


def _completed(surface, code):
    surface["python"], calls = _python_api(surface["python"], code)
    facts = {
        section: {name: sorted(set(names[name])) for name in sorted(names)}
        for section, names in surface.items()
    }
    return facts | {"calls": dict(sorted(calls.items()))}


def load(source):
    """Parse the packages of a checkout, which takes seconds."""
    paths = sorted(Path(source).glob("packages/*/src"))
    loader = griffe.GriffeLoader(search_paths=paths, allow_inspection=False, store_source=False)
    for path in paths:
        loader.load(path.parent.name.replace("-", "_"), try_relative_path=False)
    return loader.modules_collection


def _python_api(names, code):
    """Add members and signatures from the source to the names that the probe imported."""
    facts, calls = {}, {}
    for name, entry in names.items():
        facts[name] = entry["facts"]
        if entry.get("constructor") is not None and name.split(".")[-1] not in NOT_CONSTRUCTED:
            calls[name] = _signature(entry["constructor"])
        if "source" not in entry:
            continue
        definition = code[entry["source"]]
        functions = {name: definition} if definition.is_function else {}
        for key, member in definition.all_members.items() if definition.is_class else ():
            if member.is_private or member.is_class_private or key in _NOT_MEMBERS:
                continue
            if not any(fact.startswith((f"{key}[", f"{key}=")) for fact in entry["facts"]):
                facts[name].append(key)
            if member.is_function and not member.is_special:
                functions[f"{name}.{key}"] = member
        for path, function in functions.items():
            calls[path] = ["async"] * ("async" in function.labels) + _signature(
                (each.name, each.kind.name.upper(), each.default is not None)
                for each in function.parameters
                if each.name not in ("self", "cls")
            )
    return facts, calls


def _signature(parameters):
    """Write parameters as ``a/`` (positional only), ``a``, ``a:`` (keyword only), ``*`` or ``**``.

    A trailing ``=`` marks a default.
    """
    marks = {"POSITIONAL_ONLY": "/", "KEYWORD_ONLY": ":"}
    return [
        _STARS.get(kind) or name + marks.get(kind, "") + "=" * has_default
        for name, kind, has_default in parameters
    ]


def breaks(release, today):
    """Return a line for each part of the release's surface that today's surface lacks."""
    found = []
    for section, names in release.items():
        for name, before in names.items():
            now = today[section].get(name)
            if now is None:
                lost = ["is gone"]
            elif section == "calls":
                lost = _call_breaks(before, now)
            else:
                lost = [f"lost {fact}" for fact in before if not _holds(fact, now)]
            found += [f"{section}: {name}: {each}" for each in lost]
    return found


def _holds(fact, facts):
    if fact.startswith("label "):  # a metric without samples does not show its labels
        return fact in facts or "label *" in (fact, *facts)
    return fact in facts or any(
        each.startswith(f"{fact}[") for each in facts if fact.isidentifier()
    )


def _call_breaks(before, now):
    if ("async" in before) != ("async" in now):
        yield "changed between async and blocking"
    before, now = ([each for each in side if each != "async"] for side in (before, now))
    present = {each.rstrip("/:="): (at, each) for at, each in enumerate(now)}
    matched = set()
    for position, parameter in enumerate(before):
        name = parameter.rstrip("/:=")
        if "/" in parameter and position < len(now):  # no caller can use its name
            name = now[position].rstrip("/:=")
        matched.add(name)
        if name not in present:
            if name in _STARS.values() or "**" not in now or not (":" in parameter or "*" in now):
                yield f"lost parameter {name}"
            continue
        at, successor = present[name]
        if name in _STARS.values():
            continue
        if ":" not in parameter and (at != position or ":" in successor):
            yield f"moved parameter {name}"
        if "/" in successor and "/" not in parameter:
            yield f"lost the name of parameter {name}"
        if "=" in parameter and "=" not in successor:
            yield f"lost the default of {name}"
    for name, (_, parameter) in present.items():
        if name not in matched and "=" not in parameter and "*" not in parameter:
            yield f"requires new parameter {name}"
