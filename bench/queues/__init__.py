"""The parts of ``hatch run bench queues``."""
