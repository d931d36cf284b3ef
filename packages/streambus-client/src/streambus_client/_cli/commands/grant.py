"""``streambus grant``, ``role`` and ``quota``: manage permissions (ACLs) and quotas."""

from typing import Annotated

import typer

from streambus_client._cli._admin import open_admin
from streambus_client._cli._options import (
    DEFAULT_BROKERS,
    Brokers,
    Output,
    OutputOption,
    parse_settings,
)
from streambus_client._cli._output import write_rows

_ROLE = "role:"
_LIMITS = ("bytes_in_per_s", "bytes_out_per_s", "handler_percent", "changes_per_min")

Permission = Annotated[
    str,
    typer.Argument(
        metavar="[RIGHT]",
        help="read, write or manage; monitor, operate, audit or admin; or role:NAME.",
    ),
]
Resource = Annotated[
    str,
    typer.Argument(
        metavar="[TOPIC]",
        help="orders, 'orders.*', group:billing, transaction:, subject: or user:NAME.",
    ),
]
Remove = Annotated[bool, typer.Option("--remove", help="Revoke the grant.")]


def grant(
    user: Annotated[str, typer.Argument(metavar="[USER]", help="User name.")] = "",
    right: Permission = "",
    on: Resource = "",
    remove: Remove = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
) -> None:
    """Grant a user a permission (ACL), or list the grants.

    Nothing is allowed without a grant, except to the user 'admin'. Changes apply immediately.
    """
    grants = _alter_grants(user, right, on, remove, brokers)
    rows = [
        {"user": name, "grant": each}
        for name, held in sorted(grants.items())
        for each in held
        if user in ("", name) and not name.startswith(_ROLE)
    ]
    write_rows(rows, output)


def role(
    name: Annotated[str, typer.Argument(metavar="[ROLE]", help="Role name.")] = "",
    right: Permission = "",
    on: Resource = "",
    remove: Remove = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
) -> None:
    """Add a grant to a role, or list the roles and their users.

    The first grant creates a role, and `streambus grant USER role:NAME` gives it to a user.
    Revoking its last grant deletes the role, and removes it from its users.
    """
    holder = name and _ROLE + name
    grants = _alter_grants(holder, right, on, remove, brokers)
    rows = [
        {
            "role": each.removeprefix(_ROLE),
            "grants": list(held),
            "users": sorted(user for user, theirs in grants.items() if each in theirs),
        }
        for each, held in sorted(grants.items())
        if each.startswith(_ROLE) and holder in ("", each)
    ]
    write_rows(rows, output)


def quota(
    holder: Annotated[
        str,
        typer.Argument(metavar="[USER]", help="A user, role:NAME, or '*' for the default."),
    ] = "",
    limits: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[LIMIT=VALUE]...",
            help="bytes_in_per_s, bytes_out_per_s, handler_percent, changes_per_min; -1 for none.",
        ),
    ] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Remove all limits.")] = False,
    kafka: Annotated[
        bool, typer.Option("--kafka", help="List Kafka's client quotas, which also apply.")
    ] = False,
    output: OutputOption = Output.table,
    brokers: Brokers = DEFAULT_BROKERS,
) -> None:
    """Set a user's quota on each broker, or list the quotas.

    A client that is over a limit is throttled, and gets no error. A user's own limits override the
    limits of the user's roles, which override the default. The user 'admin' is subject only to
    limits set for that user.
    """
    if kafka:
        if holder or limits or remove:
            raise typer.BadParameter("--kafka lists all client quotas; kafka-configs changes them")
        _list_client_quotas(output, brokers)
        return
    wanted: dict[str, object | None] = {**parse_settings(limits, "LIMIT=VALUE")}
    with open_admin(brokers, 30.0) as admin:
        if remove:
            wanted |= dict.fromkeys(admin.alter_quota().get(holder, ()))
        quotas = admin.alter_quota(holder, wanted)
    rows = [
        {"user": name} | {key: held.get(key) for key in _LIMITS}
        for name, held in sorted(quotas.items())
        if holder in ("", name)
    ]
    write_rows(rows, output)


def _list_client_quotas(output: Output, brokers: str) -> None:
    with open_admin(brokers, 30.0) as admin:
        quotas = admin.alter_client_quotas()
    rows = [
        {
            "entity": ", ".join(f"{kind} {name or '<default>'}" for kind, name in entity.items()),
            "quota": key,
            "value": value,
        }
        for entity, limits in quotas
        for key, value in limits.items()
    ]
    write_rows(rows, output)


def _alter_grants(
    holder: str, right: str, on: str, remove: bool, brokers: str
) -> dict[str, tuple[str, ...]]:
    """Add or remove a grant if the arguments specify one; return all grants.

    Raises:
        typer.BadParameter: The arguments specify only part of a change. Just listing the grants
            would wrongly suggest that the change was made.
    """
    if (right or on or remove) and not (holder and right):
        raise typer.BadParameter(
            "a change needs a name and a permission, such as: alice read orders"
        )
    wanted = [f"{right} {on}".strip()] if right else []
    with open_admin(brokers, 30.0) as admin:
        if remove:
            return admin.alter_grants(holder, remove=wanted)
        return admin.alter_grants(holder, add=wanted)
