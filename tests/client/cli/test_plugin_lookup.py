"""Subcommands of other distributions are found as `importlib.metadata` finds them."""

import zipfile
from importlib.metadata import entry_points

from streambus_client._cli._registry import (
    GROUP,
    _read_streambus_commands,
    find_plugin_command,
    find_plugin_commands,
)


def test_own_commands_are_read_without_importlib():
    own = _read_streambus_commands()
    assert "serve" in own
    assert own.items() <= find_plugin_commands().items()


def test_commands_of_the_bundle_are_read_without_importlib(tmp_path, monkeypatch):
    folder = tmp_path / "streambus-1.0.dist-info"
    folder.mkdir()
    (folder / "entry_points.txt").write_text("[streambus.commands]\nbundled = bundle.cli:app\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert _read_streambus_commands()["bundled"] == "bundle.cli:app"


def test_third_party_commands_are_found(tmp_path, monkeypatch):
    folder = tmp_path / "extra-1.0.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text("Name: extra\nVersion: 1.0\n")
    (folder / "entry_points.txt").write_text("[streambus.commands]\nextra = extra.cli:app\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert find_plugin_command("extra") == "extra.cli:app"
    assert find_plugin_command("missing") is None


def test_all_commands_match_those_of_importlib(tmp_path, monkeypatch):
    files = {
        "first/extra-2.0.dist-info": f"[{GROUP}]\nextra = extra.new:app\n",
        "first/old_style.egg-info": f"[a]\nb=c\n [{GROUP}] \n# no = no\n old=old:app\n[d]\ne = f",
        "second/Extra-1.0.dist-info": f"[{GROUP}]\nextra = extra.old:app\nhidden = extra.old:app\n",
    }
    for name, text in files.items():
        folder = tmp_path / name
        folder.mkdir(parents=True)
        (folder / "METADATA").write_text(f"Name: {folder.stem.partition('-')[0]}\n")
        (folder / "entry_points.txt").write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "second")
    monkeypatch.syspath_prepend(tmp_path / "first")
    found = find_plugin_commands()
    assert found == {entry.name: entry.value for entry in entry_points(group=GROUP)}
    assert (found["extra"], found["old"]) == ("extra.new:app", "old:app")
    assert "hidden" not in found


def test_commands_in_an_archive_are_found(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "app.zip", "w") as archive:
        archive.writestr("zipped-1.0.dist-info/METADATA", "Name: zipped\n")
        archive.writestr("zipped-1.0.dist-info/entry_points.txt", f"[{GROUP}]\nzipped = z:app\n")
    monkeypatch.syspath_prepend(tmp_path / "app.zip")
    assert find_plugin_commands()["zipped"] == "z:app"
