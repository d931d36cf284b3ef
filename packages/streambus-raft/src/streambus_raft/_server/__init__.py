"""``RaftServer`` and the tasks that connect the core to storage, transport and state machine."""
