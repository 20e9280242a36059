"""Chooses between Lightning's two distributions, and translates names to the chosen one.

Each release of Lightning exists twice: as `lightning`, and as `pytorch_lightning` with `lightning_fabric`. Their
classes are distinct, and the adapter derives from them. So a process adapts one of the two.
"""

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


def distribution_of(package: str) -> str:
    """Return the name under which a package is installed. It differs only for the standalone Lightning."""
    return STANDALONE if package == UNIFIED and _chosen == STANDALONE else package


def as_chosen(name: str) -> str:
    """Translate a dotted name within `lightning` to the chosen distribution. Other names stay as they are."""
    for unified, standalone in STANDALONE_NAMES.items():
        if _chosen == STANDALONE and name.startswith(unified):
            return standalone + name.removeprefix(unified)
    return name
