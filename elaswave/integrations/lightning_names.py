"""Chooses between Lightning's two distributions; `base/releases.py` then translates declared names to the chosen one.

Each release of Lightning exists twice: as `lightning`, and as `pytorch_lightning` with `lightning_fabric`. Their
classes are distinct, and the adapter derives from them. So a process adapts one of the two.
"""

from elaswave.base import releases
from elaswave.errors import NotElastic

UNIFIED = "lightning"
STANDALONE = "pytorch-lightning"
STANDALONE_NAMES = {"lightning.pytorch": "pytorch_lightning", "lightning.fabric": "lightning_fabric"}
PACKAGES = (UNIFIED, *STANDALONE_NAMES.values())
IMPORTED_TOGETHER = (
    "is used beside {other}, which the script or one of its libraries has imported; only one can be elastic"
)

_chosen: str | None = None


def choose(distribution: str) -> None:
    """Record which distribution of Lightning this process adapts. Raises NotElastic if the other one was chosen."""
    global _chosen
    if _chosen not in (None, distribution):
        reason = IMPORTED_TOGETHER.format(other=_chosen)
        raise NotElastic("the package", distribution, reason, f"Import everything from {_chosen}")
    _chosen = distribution
    if distribution == STANDALONE:
        releases.distributions[UNIFIED] = STANDALONE
        releases.aliases.update(STANDALONE_NAMES)
