"""The application within a child: imports its handler and topics, and decodes its records."""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import traceback
from functools import cached_property
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import check_function, topic_name
from streambus_client._group.hazards import Hazard, Hazards, reset_output
from streambus_client._typed.reader import TypedReader
from streambus_client._types import ReadableTopic
from streambus_client.errors import DecodeError, InvalidArgumentError, RequestTimedOutError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Coroutine

    from streambus_client._blocking._admin import Admin
    from streambus_client._typed.decoder import Decoder
    from streambus_client._types import Record
    from streambus_client._worker.messages import Setup


class Application(TypedReader):
    """A handler and the types of its topics.

    Attributes:
        topics: The names of the topics.

    Raises:
        InvalidArgumentError: The handler or a topic does not exist, or is of the wrong kind.
        BaseException: Any error of the application's modules.
    """

    def __init__(self, setup: Setup) -> None:
        self._brokers = setup.brokers
        self._handler = _load_handler(setup.handler)
        topics = [_load_topic(each) if ":" in each else each for each in setup.topics]
        self.topics = [topic_name(each) for each in self._declare_types(topics)]
        self._hazards = Hazards(logging.getLogger("streambus_client").warning, manual=False)

    def call(self, job: Record | list[Record]) -> Coroutine[Any, Any, None] | None:
        """Call the handler. For an async handler, the caller must await the result."""
        reset_output()
        if (decoder := self._decoder) is None:
            result = self._handler(job)
        elif isinstance(job, list):
            result = self._handler([self._decode(decoder, each) for each in job])
        else:
            result = self._handler(self._decode(decoder, job))
        if result is not None and inspect.isawaitable(result):
            return self._complete(result)
        self._check(result)
        return None

    async def _complete(self, call: Awaitable[object]) -> None:
        self._check(await call)

    def _check(self, result: object) -> None:
        if result is not None:
            self._hazards.on_result(result, Hazard.FUTURE_ACCEPTED)
        self._hazards.check_output(may_raise=True)

    def _decode(self, decoder: Decoder, record: Record) -> Record[Any, Any]:
        asked = None
        try:
            while isinstance(decoded := decoder.decode(record), int):
                if decoded == asked:
                    raise RequestTimedOutError(f"cannot fetch schema {asked} yet")
                asked = decoded
                self._registry._run(decoder.fetch(self._registry._session, asked, record))
        except DecodeError as error:
            failure = self._registry._run(decoder.diagnose(self._registry._session, error))
            raise failure from failure.__cause__
        return decoded

    @cached_property
    def _registry(self) -> Admin:
        from streambus_client._blocking._admin import Admin  # slow to import
        from streambus_client._security import Security

        return Admin(self._brokers, client_id="streambus-worker", security=Security.chosen())


def describe_load_error(error: BaseException) -> str:
    """The error of `Application`'s constructor, with only the application's part of a traceback."""
    frames, own = error.__traceback__, ("streambus_client.", "importlib")
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith(own):
        frames = frames.tb_next
    if frames is None and isinstance(error, InvalidArgumentError):
        return str(error)
    lines = traceback.format_exception(type(error), error, frames)
    return f"its import failed\n{''.join(lines).rstrip()}"


def _load(reference: str) -> Any:
    """Import ``module:name``. Errors within the module keep their tracebacks."""
    module, _, path = reference.partition(":")
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise
        problem = f"is not a module in {os.getcwd()} or on Python's path"
        raise InvalidArgumentError(module, problem) from None
    try:
        return attrgetter(path)(found)
    except AttributeError as error:
        raise InvalidArgumentError(reference, f"does not exist: {error}") from None


def _load_handler(reference: str) -> Any:
    handler = _load(reference)
    check_function(reference, handler, awaited=True)
    try:
        inspect.signature(handler, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise InvalidArgumentError(reference, f"must take one argument: {error}") from None
    except ValueError:
        pass  # some compiled functions have no signature
    return handler


def _load_topic(reference: str) -> object:
    if not isinstance(topic := _load(reference), ReadableTopic | str):
        raise InvalidArgumentError(reference, f"is a {type(topic).__name__}, not a Topic")
    return topic
