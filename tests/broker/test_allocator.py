"""The heap is trimmed only when a large process has grown."""

from streambus_broker.commands.allocator import is_trim_due

MIB = 1 << 20


def test_small_and_steady_processes_are_left_alone():
    assert not is_trim_due(90 * MIB, 50 * MIB)
    assert not is_trim_due(501 * MIB, 500 * MIB)
    assert is_trim_due(110 * MIB, 90 * MIB)
