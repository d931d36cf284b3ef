"""The application within a child: imports its functions and topics, and decodes its records."""

from __future__ import annotations

import importlib
import inspect
import os
import traceback
from annotationlib import Format
from contextlib import asynccontextmanager, contextmanager
from functools import cached_property
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import check_function, topic_name
from streambus_client._typed.reader import TypedReader
from streambus_client._types import ReadableTopic
from streambus_client._worker.messages import StartError
from streambus_client.errors import DecodeError, InvalidArgumentError, RequestTimedOutError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._blocking._admin import Admin
    from streambus_client._typed.decoder import Decoder
    from streambus_client._types import Record
    from streambus_client._worker.messages import Job, Setup


class Application(TypedReader):
    """A handler, its hooks and the types of its topics.

    Attributes:
        brokers: The bootstrap servers.
        handler: The function that runs a job.
        lifespans: Each returns a context manager around all jobs.
        wrappers: Each returns a context manager around one job.
        final_failure_hooks: Each is called with a job that has no further attempt, and its error.
        topics: The names of the setup's topics, in its order.

    Raises:
        InvalidArgumentError: A function or a topic does not exist, or is of the wrong kind.
        BaseException: Any error of the application's modules.
    """

    def __init__(self, setup: Setup) -> None:
        self.brokers = setup.brokers
        self.handler = _load_function(setup.handler, 1)
        self.lifespans = [_load_context_function(each, 0) for each in setup.lifespans]
        self.wrappers = [_load_context_function(each, 1) for each in setup.wrappers]
        self.final_failure_hooks = [_load_function(each, 2) for each in setup.final_failure_hooks]
        topics = [_load_topic(each) if ":" in each else each for each in setup.topics]
        if topics:
            self._declare_types(topics)
        self.topics = [topic_name(each) for each in topics]

    def decode(self, job: Job) -> Job:
        """Convert a job to the handler's argument, leaving the job as it is.

        Raises:
            ClientError: A record cannot be decoded, or its schema is unavailable.
        """
        if (decoder := self._decoder) is None:
            return job.copy() if isinstance(job, list) else job
        if isinstance(job, list):
            return [self._decode(decoder, each) for each in job]
        return self._decode(decoder, job)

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

        return Admin(self.brokers, client_id="streambus-worker", security=Security.chosen())


def describe_load_error(error: BaseException, step: str) -> str:
    """The error of a step of the start, with only the application's part of a traceback."""
    frames, own = error.__traceback__, ("streambus_client.", "importlib", "contextlib")
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith(own):
        frames = frames.tb_next
    if frames is None and isinstance(error, InvalidArgumentError | StartError):
        return str(error)
    lines = traceback.format_exception(type(error), error, frames)
    return f"its {step} failed\n{''.join(lines).rstrip()}"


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


def _load_function(reference: str, argument_count: int) -> Callable[..., Any]:
    function: Callable[..., Any] = _load(reference)
    check_function(reference, function, awaited=True)
    _check_signature(reference, function, argument_count)
    return function


def _load_context_function(reference: str, argument_count: int) -> Callable[..., Any]:
    """Load a function that returns a context manager. A generator needs no decorator."""
    function: Any = _load(reference)
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise InvalidArgumentError(reference, "is not a function that returns a context manager")
    if inspect.isgeneratorfunction(function):
        function = contextmanager(function)
    elif inspect.isasyncgenfunction(function):
        function = asynccontextmanager(function)
    inner = getattr(function, "__wrapped__", function)
    is_generator = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
    is_direct = is_generator and inspect.isfunction(function)  # a method's first argument is bound
    _check_signature(reference, inner if is_direct else function, argument_count)

    def call(*arguments: object) -> object:
        manager = function(*arguments)
        if not (hasattr(manager, "__enter__") or hasattr(manager, "__aenter__")):
            problem = f"returned {type(manager).__name__}, not a context manager; add a `yield`"
            raise StartError(f"{reference} {problem}")
        return manager

    return call


def _check_signature(reference: str, function: Callable[..., Any], argument_count: int) -> None:
    try:
        signature = inspect.signature(
            function, follow_wrapped=False, annotation_format=Format.FORWARDREF
        )
        signature.bind(*[None] * argument_count)
    except TypeError as error:
        wanted = ("no argument", "one argument", "two arguments")[argument_count]
        raise InvalidArgumentError(reference, f"must take {wanted}: {error}") from None
    except ValueError:
        pass  # some compiled functions have no signature


def _load_topic(reference: str) -> Any:
    if not isinstance(topic := _load(reference), ReadableTopic | str):
        raise InvalidArgumentError(reference, f"is a {type(topic).__name__}, not a Topic")
    return topic
