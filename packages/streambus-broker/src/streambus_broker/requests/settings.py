"""ALTER_SETTINGS: reads and changes the run-time settings of a broker or a group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.scoped import (
    ALL_BROKERS,
    TABLES,
    level_of_scoped_key,
    parse_scoped_setting,
)
from streambus_broker.config.table import format_setting, settings_of
from streambus_broker.controller import state_machine
from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.controller.commands import AlterSettings
from streambus_broker.controller.dead_letter_owners import OWNER_KEYS, owner_changes
from streambus_broker.controller.setting_changes import check_level, check_name, stored_values
from streambus_broker.errors import RefusedError, SettingError
from streambus_protocol import AlterSettingsResponse, ClusterSetting, ErrorCode

if TYPE_CHECKING:
    from streambus_broker.controller.commands import ExpectedSettings
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.dead_letter_access import DeadLetterAccess
    from streambus_protocol import AlterSettingsRequest

_CHANGES_MAX = 200
_KEY_CHARACTERS_MAX = 100


async def alter_settings(
    node: Node,
    propose: Propose,
    access: DeadLetterAccess,
    call: Call,
    request: AlterSettingsRequest,
    expected: ExpectedSettings = (),
) -> AlterSettingsResponse:
    """Apply the changes atomically, and list the settings in effect."""
    scope, name = request.scope, request.name
    try:
        check_name(node.state, scope, name)
        await _change(node, propose, access, call, request, expected)
    except SettingError as error:
        return AlterSettingsResponse(ErrorCode.INVALID_CONFIG, f"{error!s:.1000}", ())
    except RefusedError as error:
        return AlterSettingsResponse(error.code, error.detail, ())
    layers = {
        "default": {key: each[1] for key, each in settings_of(TABLES[scope]).items()},
        "cluster": stored_values(node.state, scope, ALL_BROKERS),
        scope: stored_values(node.state, scope, name) if name else {},
    }
    # Earlier releases list the owners, and `create_queue` waits until all brokers list the same.
    sees_owners = is_allowed(node.state, call.connection.principal, "manage", "group", name)
    found = {
        key: ClusterSetting(key, format_setting(value), source)
        for source, values in layers.items()
        for key, value in values.items()
        if sees_owners or key not in OWNER_KEYS
    }
    return AlterSettingsResponse(0, None, tuple(found.values()))


async def _change(
    node: Node,
    propose: Propose,
    access: DeadLetterAccess,
    call: Call,
    request: AlterSettingsRequest,
    expected: ExpectedSettings,
) -> None:
    state, scope, texts = node.state, request.scope, request.changes
    if len(texts) > _CHANGES_MAX or any(len(key) > _KEY_CHARACTERS_MAX for key in texts):
        raise RefusedError(ErrorCode.INVALID_CONFIG, "too many settings, or too long a name")
    if "dead_letter_topic" in texts:  # a client may write back all settings that it has read
        texts = {key: text for key, text in texts.items() if key not in OWNER_KEYS}
    elif not texts.keys().isdisjoint(OWNER_KEYS):
        raise RefusedError(ErrorCode.INVALID_CONFIG, "set dead_letter_topic to change its owner")
    changes = {key: parse_scoped_setting(scope, key, text) for key, text in texts.items()}
    stored = stored_values(state, scope, request.name)
    changes = {  # resetting an unset value needs no cluster level
        key: value
        for key, value in changes.items()
        if level_of_scoped_key(key) <= state.cluster.level or stored.get(key) != value
    }
    if changes:
        changes.update(owner_changes(state, call.connection.principal, request.name, changes))
        command = AlterSettings(scope, request.name, changes, expected)
        check_level(state, command)
        await access.check(call, request.name, changes)
        state_machine.plan(state, command)
        if not request.validate_only:
            await propose(command)
