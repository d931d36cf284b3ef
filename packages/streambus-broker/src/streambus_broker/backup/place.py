"""Former import path of `streambus_broker.backup.repository`."""

import sys

from streambus_broker.backup import repository

sys.modules[__name__] = repository
