"""Tokens with which new brokers join. Pure.

Rules:

- The metadata holds the hash of a token's secret, and the ids of the brokers that may use it.
- The first use of a token binds the broker id to the broker's key. The broker can retry with that
  key after a lost response, but nobody can reuse the token to impersonate it with another key.
- Expiry uses the clock of the broker that creates or checks the token; the commands carry the time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.records import JoinToken
from streambus_broker.controller.state import MetadataDelta
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.controller.commands import AddJoinToken, UseJoinToken
    from streambus_broker.controller.state import ClusterState

_TOKENS_MAX = 1_000


def add(state: ClusterState, command: AddJoinToken) -> MetadataDelta:
    """Add a token, and drop the expired tokens.

    Raises:
        RefusedError: The token lists no broker ids, an id is invalid or already in use, or there
            are too many tokens.
    """
    tokens = {
        token_id: token
        for token_id, token in state.join_tokens.items()
        if token.ends_ms > command.now_ms
    }
    taken = [each for each in command.brokers if each in state.brokers]
    if taken:
        detail = (
            f"broker {taken[0]} is in the cluster already; choose another id, or after the loss"
            f" of its disk run `streambus security issue {taken[0]}@HOST`"
        )
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    if not command.brokers or min(command.brokers) < 1 or len(tokens) >= _TOKENS_MAX:
        detail = "a token needs broker ids of 1 or more, and at most 1,000 tokens may exist"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    keys = dict.fromkeys(command.brokers, b"")
    tokens[command.token_id] = JoinToken(command.digest, command.ends_ms, keys)
    return MetadataDelta(join_tokens=tokens)


def use(state: ClusterState, command: UseJoinToken) -> MetadataDelta:
    """Record that a broker joins with a token, whose secret was checked.

    Raises:
        RefusedError: The token has expired, is not for this broker, or was used with another key.
    """
    token = state.join_tokens.get(command.token_id)
    if token is None or token.ends_ms <= command.now_ms:
        detail = "the token has expired; create a new one: `streambus security token`"
        raise RefusedError(ErrorCode.NOT_AUTHENTICATED, detail)
    broker_id = command.broker_id
    if broker_id not in token.keys:
        named = ", ".join(map(str, token.keys))
        detail = f"the token is for broker {named}, and not for broker {broker_id}"
        raise RefusedError(ErrorCode.NOT_AUTHENTICATED, detail)
    if token.keys[broker_id] not in (b"", command.key):
        detail = f"broker {broker_id} has used the token already, with another key"
        raise RefusedError(ErrorCode.NOT_AUTHENTICATED, detail)
    used = token._replace(keys={**token.keys, broker_id: command.key})
    return MetadataDelta(join_tokens={**state.join_tokens, command.token_id: used})
