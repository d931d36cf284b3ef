"""What restarts a request's timeout, and what does not."""

import pytest

from streambus_protocol import SilenceTimer, Transfer


def expiry(transfer_at, pauses=()):
    """When a timer of 3 s expires; ``pauses`` delay its first checks."""
    timer, pauses = SilenceTimer(3.0, 0.0, 0), iter(pauses)
    while (now := timer.check_at + next(pauses, 0)) < 1000:
        if timer.has_expired(now, transfer_at(now)):
            return now
    return None


@pytest.mark.parametrize(
    "transfer_at",
    [
        lambda _: Transfer(0),
        lambda _: Transfer(0, 5000, 4000),
        lambda now: Transfer(0, int(now * 100), int(now * 100)),
        lambda now: Transfer(0, int(now * 100), 0),
    ],
    ids=["no response", "stuck request", "writes to a lost host", "writes to a frozen process"],
)
def test_silence_expires_on_time(transfer_at):
    assert expiry(transfer_at) == pytest.approx(3.0)


@pytest.mark.parametrize(
    "transfer_at",
    [
        lambda now: Transfer(int(min(now, 60) / 2.5)),
        lambda now: Transfer(0, 6000, max(6000 - int(now * 100), 0)),
        lambda now: Transfer(0, 10**6, 5000 + int(min(now, 60))),
        lambda now: Transfer(0, 6000 + int(now * 10), 6000 - int(now * 90)),
    ],
    ids=["response", "request", "refilled queue", "request followed by others"],
)
def test_timeout_begins_after_a_transfer_of_a_minute(transfer_at):
    assert 63 <= expiry(transfer_at) < 63.5


def test_own_pauses_do_not_count():
    assert 70 < expiry(lambda _: Transfer(0), pauses=[35, 35]) < 73


def test_timer_that_is_always_late_still_expires():
    assert expiry(lambda _: Transfer(0), pauses=[5] * 1000) < 20
