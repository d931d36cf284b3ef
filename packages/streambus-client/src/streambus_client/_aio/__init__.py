"""The async I/O layer. It uses anyio, so it runs on asyncio, uvloop, trio and a simulated loop."""
