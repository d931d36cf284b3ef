"""``streambus demo``: stream files through a broker, kill it, and verify every byte.

`run` has the steps, `pump` the producer, and `reader` the consumer process.
"""
