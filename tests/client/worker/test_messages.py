"""The copy of a child's exception must lead to the same decisions as the original."""

from streambus_client import GiveUp, Record, Retry, RetryAfter, errors
from streambus_client._group.causes import cause_of
from streambus_client._group.health import describe_error
from streambus_client._group.retries import retry_delay_s
from streambus_client._worker.messages import LENGTH, Failure, decode, encode
from streambus_protocol import ErrorCode


class MixedError(KeyError, GiveUp):
    pass


def caused(error, cause=None):
    error.__cause__ = cause or error
    return error


def test_copy_has_the_cause_delay_and_text_of_the_original():
    for error in (
        *(errors.error_for(code, "topic 't'") for code in ErrorCode if code),
        errors.DecodeError(Record("t", 0, 0, 0, None, b"", ()), "value", "bad"),
        caused(errors.EncodeError("value", "is wrong"), TypeError()),
        caused(ValueError("wrapped"), errors.RequestTimedOutError("late")),
        caused(ValueError("its own cause")),
        ExceptionGroup("both", [RetryAfter(7), ExceptionGroup("inner", [OSError(2, "gone")])]),
        MixedError("key"),
        ModuleNotFoundError("no driver"),
        RetryAfter(3),
        StopIteration("empty"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
    ):
        copy = decode(encode(Failure.of(error))[LENGTH.size :]).to_error()
        assert cause_of(copy, None) == cause_of(error, None), error
        assert retry_delay_s(Retry(), copy, 1) == retry_delay_s(Retry(), error, 1), error
        assert describe_error(copy) == f"{type(error).__name__}: {error}"
