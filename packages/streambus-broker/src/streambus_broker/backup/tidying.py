"""Former import path of `streambus_broker.backup.retention`."""

import sys

from streambus_broker.backup import retention

sys.modules[__name__] = retention
