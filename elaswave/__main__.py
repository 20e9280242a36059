"""`python -m elaswave` is the `elaswave` command, for environments whose scripts are not on the PATH."""

import sys

from elaswave.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
