"""The differential test: the same seeded requests go to Apache Kafka and to StreamBus.

A sequence runs on each system separately, and leaves a transcript of responses. The transcripts
must be equal field by field, except for the differences in ``allowed``.

- ``systems`` starts the two brokers, and ``session`` sends requests to one of them.
- ``topics``, ``settings``, ``access``, ``groups``, ``members`` and ``transactions`` define steps.
- ``sequences`` mixes the steps, and ``comparison`` compares the transcripts.
"""
