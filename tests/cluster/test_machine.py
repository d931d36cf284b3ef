"""Storage on a simulated machine follows virtual time."""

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
