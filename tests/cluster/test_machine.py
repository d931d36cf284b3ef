"""The clocks of a simulated machine and of its storage."""

import asyncio

from streambus_broker.testing import Machine, Simulation


def test_delayed_background_work_runs():
    simulation, times_s = Simulation(0), []

    async def main():
        machine = Machine(simulation, 1)
        machine.begin("broker")
        scheduler = machine.doors(simulation.random, 0.001).scheduler()
        scheduler.worker("retry", lambda: times_s.append(simulation.loop.time())).wake(1.0)
        await asyncio.sleep(5)

    simulation.run(main)
    (time_s,) = times_s
    assert 1.0 <= time_s < 1.5


def test_wall_clock_jumps_alone_and_survives_a_restart():
    simulation = Simulation(0)
    machine = Machine(simulation, 1)

    async def main():
        machine.set_clock(5000)
        machine.begin("first")
        doors = machine.doors(simulation.random, 0.001)
        assert doors.clock_ms() == simulation.wall_clock_ms() + 5000
        machine.set_clock(-7)
        assert (doors.clock_ms(), doors.steady_s()) == (simulation.wall_clock_ms() - 7, 0)
        machine.kill()
        assert machine.begin("second").wall_clock_ms() == simulation.wall_clock_ms() - 7

    simulation.run(main)
