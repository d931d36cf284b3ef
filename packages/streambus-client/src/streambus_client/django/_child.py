"""The first module that a worker's child imports. The application's hooks may import models."""

import sys

import django

from streambus_client.django._jobs import connections, report_failure, run_task

__all__ = ["connections", "report_failure", "run_task"]

sys.argv[:] = "manage.py", "streambus_worker"  # settings often read the name of the command
django.setup()
