"""Takes synced data from one tree of a stopped broker: truncated, deleted and stale files."""

UNDETECTABLE = ("truncated log", "stale tree")
"""The tree opens without an error after these."""
KINDS = (*UNDETECTABLE, *UNDETECTABLE, "deleted file", "stale file")


def damage_tree(random, disk, earlier, tree, kinds=KINDS):
    """Damage a tree; return the kind of loss.

    ``earlier`` is an earlier state of the disk, from which stale files come.
    """
    folder = f"/broker/{tree}/"
    now, before = (
        {path: size for path, size in each.files().items() if path.startswith(folder)}
        for each in (disk, earlier)
    )
    kind = random.choice(kinds)
    logs = [path for path, size in now.items() if size and path.endswith(".wal")]
    if kind == "truncated log" and logs:
        path = max(logs)
        written_bytes = len(disk.content(path).rstrip(b"\0"))
        lost_bytes = random.randint(1, random.choice((100, 2_000, max(1, written_bytes))))
        disk.shorten(path, max(0, written_bytes - lost_bytes))
    elif kind == "deleted file" and now:
        disk.unlink(random.choice(list(now)))
    elif kind == "stale file" and before:
        _copy(earlier, disk, random.choice(list(before)))
    elif kind == "stale tree" and before:
        restore_tree(disk, earlier, folder)
    else:
        kind = "nothing to lose"
    if now:
        disk.sync_directory(folder.rstrip("/"))
    return kind


def restore_tree(disk, earlier, folder):
    """Put an earlier state of one folder back."""
    for path in disk.files():
        if path.startswith(folder):
            disk.unlink(path)
    for path in earlier.files():
        if path.startswith(folder):
            _copy(earlier, disk, path)


def _copy(source, target, path):
    if target.exists(path):
        target.unlink(path)
    file = target.create(path)
    file.append(source.content(path))
    file.sync()
    file.close()
