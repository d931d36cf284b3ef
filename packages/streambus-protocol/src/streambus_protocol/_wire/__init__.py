"""Framing, and the msgpack encoding and validation of message bodies."""
