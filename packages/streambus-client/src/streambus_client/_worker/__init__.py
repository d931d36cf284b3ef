"""``streambus worker``: a consumer whose handler runs in child processes.

The parent (`service`) runs an async consumer for each queue. Their handler, the `pool`, passes each
job to an idle `process`, and raises a copy of the error that the `child` reports. So retries,
ordering, locks and dead letters follow the rules of ``run``. In the child, `lifecycle` runs the
`application`: its lifespans, wrappers, handler and hooks.

Rules:
    1. The parent runs no code of the application: no import, no codec, no unpickling hook.
    2. A child has one job at a time, so its death has one possible culprit.
    3. Parent and child keep the contract of `streambus_client.runtime.children`.

The pools of ``concurrent.futures``, loky and ``multiprocessing`` fail every job, or hang, when a
child dies, and cannot kill a single job. Those of Pebble and billiard can, but they unpickle the
application's exceptions in the parent, and have no memory limit for a running job.
"""
