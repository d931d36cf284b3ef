from __future__ import annotations

from streambus_broker.network.admission import ConnectionQuotas


def test_total_and_per_address_limits() -> None:
    admission = ConnectionQuotas(3, 2, 1000)
    assert admission.try_admit("a", 0) == ""
    assert admission.try_admit("a", 0) == ""
    assert admission.try_admit("a", 1) == "connections_per_address_max"
    assert admission.try_admit("b", 1) == ""
    assert admission.try_admit("c", 1) == "connections_max"
    admission.release("a")
    assert admission.try_admit("c", 1) == ""


def test_connection_rate_is_limited_but_allows_bursts() -> None:
    admission = ConnectionQuotas(10_000, 20, 5)
    accepted = 0
    for step in range(1000):  # ten seconds
        if admission.try_admit("a", step / 100) == "":
            accepted += 1
            admission.release("a")
    assert 65 <= accepted <= 70


def test_idle_addresses_are_forgotten() -> None:
    admission = ConnectionQuotas(10, 2, 1)
    admission.try_admit("a", 0)
    admission.try_admit("b", 0)
    admission.release("b")
    admission.evict_idle(100)
    assert admission.try_admit("a", 100) == ""
    assert admission.open_count == 2
    admission.release("a")
    admission.release("a")
    admission.evict_idle(200)
    assert admission._addresses == {}


def test_kafka_connections_from_one_address_leave_room_for_other_clients() -> None:
    admission = ConnectionQuotas(20, 2, 1, exempt_slots=10)

    def admitted(address, now_s, *, is_native):
        found = [admission.try_admit(address, now_s, is_native=is_native) for _ in range(30)]
        return found.count("")

    assert admitted("a", 0, is_native=False) == 12
    assert admitted("b", 0, is_native=False) == admitted("c", 0, is_native=True) == 2
    for _ in range(12):
        admission.release("a", is_native=False)
    assert admitted("a", 9, is_native=True) == 2
    assert admitted("a", 9, is_native=False) == 10
