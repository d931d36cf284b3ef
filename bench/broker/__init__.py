"""The costs of a broker process: memory, start, pauses."""
