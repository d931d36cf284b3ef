"""Which failures are retried, and after how long."""

import math

import pytest

from streambus_client import GiveUp, Retry, RetryAfter
from streambus_client._group.retries import retry_delay_s
from streambus_client.errors import InvalidArgumentError

NETWORK = Retry(3, on=(OSError, EOFError))


@pytest.mark.parametrize(
    ("retry", "error", "attempt", "delay_s"),
    [
        (None, OSError(), 1, None),
        (Retry(), ValueError(), 1, 0.1),
        (Retry(), GiveUp(), 1, None),
        (Retry(), SystemExit(), 1, None),
        (NETWORK, ConnectionError(), 2, 0.2),
        (NETWORK, ConnectionError(), 3, None),
        (NETWORK, ValueError(), 1, None),
        (NETWORK, RetryAfter(600), 1, 600),
        (NETWORK, RetryAfter(1), 3, None),
        (None, RetryAfter(0), 4, 0),
        (None, RetryAfter(0), 5, None),
        (NETWORK, ExceptionGroup("", [OSError(), RetryAfter(7)]), 1, 7),
        (NETWORK, ExceptionGroup("", [OSError(), ValueError()]), 1, None),
        (Retry(), ExceptionGroup("", [GiveUp()]), 1, None),
    ],
)
def test_retry_delay(retry, error, attempt, delay_s):
    assert retry_delay_s(retry, error, attempt) == delay_s


@pytest.mark.parametrize("on", [OSError(), [OSError], (OSError, int), KeyboardInterrupt, None])
def test_filter_takes_only_exception_classes(on):
    with pytest.raises(InvalidArgumentError, match=r"^on is"):
        Retry(on=on)


@pytest.mark.parametrize("seconds", [-1, math.nan, math.inf, "30", None])
def test_retry_after_takes_only_a_finite_delay(seconds):
    with pytest.raises(InvalidArgumentError, match=r"^seconds is"):
        RetryAfter(seconds)
