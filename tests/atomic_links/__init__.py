"""Links that keep transactions whole in a forced promotion."""
