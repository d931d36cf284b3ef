"""The parts of the tiered storage benchmark."""
