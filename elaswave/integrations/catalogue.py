"""What the layers below the adapters must know about frameworks: names of their modules, their releases, and messages.

Those layers name no framework. They look here by name, with `framework_table` and `framework_part` of
`elaswave.base.plugins`. The facts also hold for a script's own loop that uses a framework's objects without an adapter.

Importing this module must stay cheap, and must import neither torch nor a framework.
"""

import re

from elaswave.base.releases import Releases, release_of

PARTS = {
    "elastic classes": "elaswave.integrations.unedited.frameworks",
    "first use": "elaswave.integrations.unedited.first_use",
    "trial": "elaswave.integrations.trial.probe",
}
"""The modules of the integrations that lower layers call, by name."""

# -- releases --------------------------------------------------------------------------------------------------

TESTED = {
    "transformers": Releases((5, 20), (5, 27)),
    "accelerate": Releases((1, 16), (1, 16)),
    "lightning": Releases((2, 6), (2, 6)),
    "deepspeed": Releases((0, 19), (0, 19)),
    "trl": Releases((1, 20), (1, 20)),
    "peft": Releases((0, 22), (0, 22)),
    "torchtitan": Releases((0, 3), (0, 3)),
    "nemo-automodel": Releases((0, 7), (0, 7)),
}
"""The tested releases of each framework, by the name of its package."""
NEWEST_TESTED = {
    "transformers": "5.27.1",
    "accelerate": "1.16.0",
    "lightning": "2.6.6",
    "deepspeed": "0.19.9",
    "trl": "1.20.0",
    "peft": "0.22.0",
    "torchtitan": "0.3.0",
    "nemo-automodel": "0.7.0",
}
"""The newest tested version of each package, which is advised if a later fix within the tested range doesn't fit."""
TRANSFORMERS_REMEDY = "install transformers 5.25 or newer, or a newer torch"


def transformers_problem(version: str | None, torch_version: str) -> str:
    """Return why this version of transformers doesn't work with a torch that it accepts; empty if it works."""
    if version and release_of(torch_version) == (2, 7) and (5, 20) <= release_of(version) < (5, 25):
        return "can't import its models with torch 2.7"
    return ""


# -- the start of a script -------------------------------------------------------------------------------------

LAUNCHERS = (("accelerate", "launch"),)
"""What follows `python` in the frameworks' commands that run torchrun's agent, and take its `--rdzv-backend`."""
RANK_AT_IMPORT = frozenset({"lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics"})
"""Packages that read their rank when they are imported, so that each worker has to import them itself."""
DIRECT_USE = re.compile(
    rb"^[ \t]*(?:from[ \t]+accelerate\b(?!\.(?:logging|utils)\b)|import\b.*\baccelerate\b)", re.MULTILINE
)
"""Matches source code that imports more of Accelerate than its tools. Many libraries import Accelerate, too."""
USES_COMPILER = re.compile(rb"\bdeepspeed\.initialize\b")
"""Matches source code in which a framework makes torch import its compiler."""
CREATES_GROUP = re.compile(rb"\bdeepspeed\.init\w*\b")
"""Matches source code in which a framework creates torch's process group."""

# -- whose code runs -------------------------------------------------------------------------------------------

PACKAGES = ("elaswave", "accelerate", "transformers", "trl", "lightning", "pytorch_lightning", "lightning_fabric")
"""The packages that count as frameworks. What they open on the main worker, the integrations open again in a
survivor."""
ADAPTED_LOOPS = ("trl.",)
"""Name prefixes of further modules whose running functions have no variables of the script; their objects may."""

# -- a script's variables and data -----------------------------------------------------------------------------

RESTORED_MODULES = (
    *("transformers.trainer", "accelerate.", "elaswave.integrations."),
    *("lightning.", "pytorch_lightning.", "lightning_fabric."),
)
"""Name prefixes of the modules whose objects an adapter restores from the state that it keeps."""
MACHINERY = ("transformers.", "deepspeed.", "torchtitan.", "nemo_automodel.")
"""Name prefixes of further types that the job and its adapters restore, and that hold no state of a rank's own."""
DISPLAYS = ("lightning.pytorch.callbacks.progress", "pytorch_lightning.callbacks.progress")
"""The modules of the frameworks' progress bars."""
METRICS_BY_ID = "_metric_attributes"
"""The attribute of a LightningModule with a cache whose keys are addresses in this process."""
SEEDABLE_SAMPLER = ("accelerate.data_loader", "SeedableRandomSampler")
"""The module and the name of Accelerate's subclass of `RandomSampler`, which the Trainer uses."""

MESSAGES = {
    "unknown optimizer": (
        "an optimizer {} trains {}, and the framework has not got it: give it to accelerator.prepare or fabric.setup, "
        "or return it from configure_optimizers"
    ),
    "job": "`accelerator.job` or `fabric.job`",
}
"""The parts of the lower layers' messages that name a framework."""
