"""``python -m streambus_broker``: the same as ``streambus serve``, without the console script."""

import gc
import sys

gc.disable()  # imports make no garbage, and collecting takes a tenth of the start-up time

from streambus_broker.commands.serve import run_arguments  # noqa: E402 - see above

if __name__ == "__main__":
    sys.exit(run_arguments(sys.argv[1:]))
