"""The files that ``--reload`` watches."""

import asyncio
import os
import py_compile

from streambus_client._worker.watcher import Watcher


def test_only_source_files_count_and_their_cached_code_is_removed(tmp_path):
    def write(*names):
        for path in map(tmp_path.joinpath, names):
            path.parent.mkdir(exist_ok=True)
            path.write_text("a = 1")

    write("edited.py", "gone.py", "kept.py", "env/pyvenv.cfg")
    cached = py_compile.compile(str(tmp_path / "edited.py"))
    watcher = Watcher([tmp_path])
    write("shop/new.py", "env/a.py", ".git/a.py", ".#edited.py", "db.sqlite3", "saved")
    (tmp_path / "saved").replace(tmp_path / "edited.py")
    (tmp_path / "gone.py").unlink()
    (tmp_path / "dangling.py").symlink_to("absent")
    changed = asyncio.run(watcher.wait())
    assert changed == [str(tmp_path / each) for each in ("edited.py", "gone.py", "shop/new.py")]
    assert not os.path.exists(cached)
