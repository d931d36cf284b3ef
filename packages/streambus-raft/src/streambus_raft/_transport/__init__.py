"""Message delivery between nodes, over TCP or in memory."""
