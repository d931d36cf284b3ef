"""Former import path of `streambus_broker.environment`."""

import sys

from streambus_broker import environment

sys.modules[__name__] = environment
