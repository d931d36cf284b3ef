"""The commands that migrate permissions: acls, users."""

from __future__ import annotations

from typing import Annotated

import typer

from streambus_migrate.commands.copy import Format, PlanFile, run, show
from streambus_migrate.commands.terminal import EXIT_PARTIAL, OutputFormat, print_message


def acls(
    plan_file: PlanFile,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what would be granted.")
    ] = False,
    output_format: Format = OutputFormat.TABLE,
) -> None:
    """Convert Kafka's ACLs into grants.

    No user gains a permission: deny ACLs and ACLs with no counterpart are listed for manual review.
    Exits with 7 if there are any.
    """

    async def work() -> int:
        from streambus_migrate.acls import convert_acls
        from streambus_migrate.clusters import open_clusters
        from streambus_migrate.plan import read_plan
        from streambus_migrate.source.acls import read_acls

        async with open_clusters(read_plan(plan_file)) as clusters:
            rules = await read_acls(clusters.source)
            permissions = convert_acls(rules)
            if not rules:
                print_message("the source has no ACLs")
            if not dry_run:
                for user, grants in permissions.grants.items():
                    await clusters.admin.alter_grants(user, add=grants)
        rows = [
            {"user": user, "grant": grant, "outcome": "would be granted" if dry_run else "granted"}
            for user, grants in permissions.grants.items()
            for grant in grants
        ]
        show(rows, output_format)
        for rule, reason in permissions.undecided:
            print_message(f"review manually: an ACL {rule}; {reason}")
        return EXIT_PARTIAL if permissions.undecided else 0

    run(work())


def users(plan_file: PlanFile, output_format: Format = OutputFormat.TABLE) -> None:
    """List the users of the source, and whether they are on the target.

    Kafka exports no password, not even hashed: each user gets a new one, or a certificate. Exits
    with 7 while some are missing.
    """

    async def work() -> int:
        from streambus_migrate.acls import user_of
        from streambus_migrate.clusters import open_clusters
        from streambus_migrate.plan import read_plan
        from streambus_migrate.source.acls import read_acls, read_users

        async with open_clusters(read_plan(plan_file)) as clusters:
            found = await read_users(clusters.source)
            for rule in await read_acls(clusters.source):
                if name := user_of(rule.principal):
                    found.setdefault(name, "named by ACLs")
            known = {each.name for each in await clusters.admin.list_users()}
        rows = [
            {
                "user": name, "in the source": how,
                "on the target": "is there" if name in known else f"streambus user add {name}",
            }
            for name, how in sorted(found.items())
        ]  # fmt: skip
        show(rows, output_format)
        return EXIT_PARTIAL if found.keys() - known else 0

    run(work())
