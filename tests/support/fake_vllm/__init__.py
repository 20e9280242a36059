"""Import this before TRL, which then finds the `vllm` of this folder."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent))
