"""Connections: admission, framing, budgets and timeouts on the asyncio protocol interface.

Start with `connection` (the hot path), then `server`.
"""
