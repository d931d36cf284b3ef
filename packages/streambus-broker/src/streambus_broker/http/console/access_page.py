"""The access page: users, roles, grants and ACLs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.grants import ROLE, effective_grants, is_admin
from streambus_protocol import AlterGrantsRequest, AlterGrantsResponse

if TYPE_CHECKING:
    from streambus_broker.http.console.page_request import Context, PageRequest


async def access_page(page: PageRequest) -> Context:
    """Build the template context; all users see their own permissions."""
    node = page.broker.node
    state, caller = node.state, page.caller
    secured = node.server.credentials is not None
    sees_all = page.is_authorized("describe", "grants")
    grants: dict[str, tuple[str, ...]] = {}
    if secured and sees_all:
        response = await page.connection.request(
            AlterGrantsRequest("admin", (), ()), AlterGrantsResponse
        )
        grants = dict(response.grants)
        for name in state.users.passwords:
            grants.setdefault(name, ())
    elif secured and caller is not None:
        grants = {caller.name: tuple(map(str, effective_grants(state.grants, caller.name)))}
    acls = list(state.acls) if sees_all else state.acls.of_user(caller.name) if caller else []
    return {
        "acls": [str(acl) for acl in acls],
        "title": "Access",
        "secured": secured,
        "sees_all": sees_all,
        "users": sorted((e for e in grants.items() if not e[0].startswith(ROLE)), key=str),
        "roles": sorted((e for e in grants.items() if e[0].startswith(ROLE)), key=str),
        "is_admin": lambda name: is_admin(state.grants, name),
        "passwords": state.users.passwords if sees_all else {},
        "command": "streambus grant",
    }
