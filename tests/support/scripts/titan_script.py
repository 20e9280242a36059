"""`python -m torchtitan.train` on a CPU."""

import support.frameworks.titan_on_cpu  # noqa: F401

# isort: split
from torchtitan.train import main

main()
