"""The async lookup client's methods for jobs and their results."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, cast

from streambus_client._aio._lookup_shell import AsyncLookupShell
from streambus_client._arguments import encode_str, validate_bytes, validate_str, validate_timeout
from streambus_client._group.letter_format import POINTER_KEY_BYTES_MAX
from streambus_client._types import ReadableTopic
from streambus_client.errors import InvalidArgumentError, JobFailedError, JobNotFoundError

if TYPE_CHECKING:
    from streambus_client._codecs.topic import Topic
    from streambus_client._lookup.finder import KeyFinder
    from streambus_client._lookup.jobs import JobFinder, JobStatus


class AsyncJobLookup(AsyncLookupShell, ABC):
    """Adds ``job`` and ``result`` to a client that finds keys."""

    _finder: KeyFinder

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._job_finder: JobFinder | None = None

    @abstractmethod
    async def _encode_key(self, topic: Topic[Any, Any], key: Any, deadline: float) -> bytes:
        """Encode a key as the topic's producers do."""

    async def job(
        self,
        queue: str,
        job_id: Any,
        *,
        topic: Topic[Any, Any] | None = None,
        timeout: float | None = None,
    ) -> JobStatus:
        """Return a job's current state, without waiting for the job to finish.

        The caller needs ``read`` on the queue, and on its jobs, results and dead letters.

        Args:
            queue: the name of a queue with ``results``.
            job_id: the job's key: a string or bytes, of up to 1,024 bytes.
            topic: the jobs' ``Topic``, if its key type is neither ``str`` nor ``bytes``.
            timeout: the time limit in seconds; None uses ``request_timeout_ms``.

        Raises:
            InvalidArgumentError: an argument is invalid, or the queue has no results.
            GroupNotFoundError, WrongGroupKindError: there is no such queue.
            DecodeError: another program has written a result that is not JSON.
            ClientError: as for ``get``.
        """
        deadline = self._begin(queue, timeout)
        key = await self._job_key(topic, job_id, deadline)
        return (await self._run_until(self._jobs().find(queue, key, deadline), deadline)).status()

    async def result(
        self,
        queue: str,
        job_id: Any,
        *,
        topic: Topic[Any, Any] | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Wait for a job, and return its handler's return value. ``job`` describes the arguments.

        Any process can read a result, repeatedly, until it expires. The call polls, so it notices
        the result with a delay. That delay is up to a quarter of the time that the call has waited,
        and at most half a second.

        Raises:
            JobFailedError: the job has failed its last attempt, or was rejected.
            JobNotFoundError: the job has not been sent, or has expired.
            RequestTimedOutError: the job is still pending, or the brokers did not answer in time.
            ClientError: as for ``job``.
        """
        deadline = self._begin(queue, timeout)
        key = await self._job_key(topic, job_id, deadline)
        status = (await self._run_until(self._jobs().wait(queue, key, deadline), deadline)).status()
        if status.state == "unknown":
            raise JobNotFoundError(queue, job_id)
        if status.error is not None:
            raise JobFailedError(queue, job_id, status.error)
        return status.result

    def _begin(self, queue: str, timeout: float | None) -> float:
        self._check_open()
        validate_str("queue", queue)
        return self._deadline(validate_timeout(timeout))

    async def _job_key(self, topic: Any, job_id: Any, deadline: float) -> bytes:
        if isinstance(topic, ReadableTopic):
            key = await self._encode_key(cast("Topic[Any, Any]", topic), job_id, deadline)
        elif topic is None:
            key = validate_bytes("job_id", encode_str("job_id", job_id))
        else:
            raise InvalidArgumentError("topic", f"is {topic!r}; pass the jobs' Topic, or omit it")
        if len(key) > POINTER_KEY_BYTES_MAX:  # its dead letter might have another key
            raise InvalidArgumentError("job_id", f"has more than {POINTER_KEY_BYTES_MAX} bytes")
        return key

    def _jobs(self) -> JobFinder:
        if self._job_finder is None:
            from streambus_client._lookup.jobs import JobFinder  # slow to import

            self._job_finder = JobFinder(self._session, self._finder.find)
        return self._job_finder
