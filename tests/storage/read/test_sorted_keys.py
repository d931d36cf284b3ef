"""`SortedKeys` equals a set, and changing it leaves earlier versions as they were."""

import random

from streambus_storage._read.sorted_keys import NO_KEYS


def test_changes_match_a_set():
    source, keys, model = random.Random(1), NO_KEYS, []
    space = [b"%04d" % number for number in range(4000)]
    for _ in range(400):
        before, expected = keys, model
        low, high = sorted(source.sample([b"", b"z", *{*keys.cuts, *source.sample(space, 3)}], 2))
        inside, limit = [key for key in model if low <= key < high], source.choice((1, 700))
        assert keys.between(low, high, limit, False) == inside[:limit]
        assert keys.between(low, high, limit, True) == inside[-limit:]
        new = sorted(source.sample(space, source.choice((0, 3, 1500))))
        if source.random() < 0.5:
            keys, model = keys.union(new), sorted({*model, *new})
        else:
            new = [key for key in new if low <= key < high]
            keys, model = keys.replace(low, high, new), sorted({*model} - {*inside} | {*new})
        assert keys.size == len(model)
        assert before.between(b"", b"z", 5000, False) == expected
