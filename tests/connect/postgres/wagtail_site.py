"""Applies Wagtail's migrations to the database in the PG… variables."""

import os
import time

import django
from django.conf import settings
from django.core.management import call_command
from django.core.management.commands.migrate import Command

WAGTAIL = ["admin", "documents", "embeds", "images", "search", "snippets", "users"]
CONTRIB = ["forms", "redirects", "search_promotions"]


class PacedCommand(Command):
    def migration_progress_callback(self, action, *arguments):
        """Let the other writer work on each version of the tables."""
        super().migration_progress_callback(action, *arguments)
        if action == "apply_success":
            time.sleep(0.3)


settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
    },
    INSTALLED_APPS=[
        *(f"django.contrib.{x}" for x in ("auth", "contenttypes", "postgres", "sessions")),
        *(f"wagtail.{each}" for each in WAGTAIL),
        *(f"wagtail.contrib.{each}" for each in CONTRIB),
        "wagtail",
        "taggit",
    ],
    SECRET_KEY="drill",
    STATIC_URL="/static/",
)
django.setup()
call_command(PacedCommand())
