"""A partition's finished ranges, compared with a set of offsets."""

from __future__ import annotations

from random import Random

import pytest

from streambus_client._consumer.progress import Progress


@pytest.mark.parametrize("seed", range(20))
def test_ranges_hold_exactly_the_finished_offsets(seed):
    random, progress, finished = Random(seed), Progress(0), set()
    for _ in range(60):
        progress.deliver_range(0, 50)
        start = random.randrange(40)
        if start > progress.done_to and random.random() < 0.1:
            progress.seek(start)
            finished &= set(range(start))
        else:
            stop = start + random.randrange(5)
            progress.mark_done(start, stop)
            finished |= set(range(start, stop))
        offset, ranges = progress.after(())
        bounds = [offset, *(bound for each in ranges for bound in each)]
        assert bounds == sorted(set(bounds))
        assert {at for each in ((0, offset), *ranges) for at in range(*each)} == finished
        assert set(filter(progress.is_finished, range(50))) == finished
        assert progress.has_finished_from(start) == any(at >= start for at in finished)


def test_a_commit_lists_every_finished_record_but_no_trailing_gaps() -> None:
    progress = Progress(0)
    progress.deliver([*range(3000), *range(3001, 9000, 2)])
    odd = tuple((n, n + 1) for n in range(1, 2999, 2))
    assert progress.after(odd) == (0, odd)


def test_a_reduced_commit_keeps_the_stored_ranges() -> None:
    progress = Progress(0, ((8000, 8001),))
    reduced = progress.reduced(progress.after((n, n + 1) for n in range(0, 5000, 2)))
    assert (reduced.offset, len(reduced.finished), reduced.finished[-1]) == (1, 1000, (8000, 8001))


def test_an_unconfirmed_commit_is_superseded_even_without_progress() -> None:
    progress = Progress(0)
    progress.deliver(range(3))
    progress.mark_done(1, 2)
    progress.on_commit_sent()
    progress.seek(0)
    assert progress.committable() == (0, ())
