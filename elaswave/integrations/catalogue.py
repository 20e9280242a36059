"""Registers the add-on with the product; `base/add_on.py` explains the fields.

Importing this module must stay cheap, and must import neither torch nor a framework.
"""

import re

from elaswave.base.add_on import AddOn

PACKAGES = ("elaswave", "accelerate", "transformers", "trl", "lightning", "pytorch_lightning", "lightning_fabric")

ADD_ON = AddOn(
    parts={
        "elastic classes": "elaswave.integrations.unedited.frameworks",
        "first use": "elaswave.integrations.unedited.first_use",
        "ranks": "elaswave.integrations.ranks.ranks",
        "trial's probe": "elaswave.integrations.trial.probe",
        "trial": "elaswave.integrations.doctor.script",
    },
    tested={
        "accelerate": "1.16.0",
        "lightning": "2.6.6",
        "trl": "1.21.1",
        "torchtitan": "0.3.0",
        "nemo-automodel": "0.7.0",
    },
    launchers=(("accelerate", "launch"),),
    rank_at_import=frozenset({"lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics"}),
    direct_use=re.compile(
        rb"^[ \t]*(?:lazy[ \t]+)?(?:from[ \t]+accelerate\b(?!\.(?:logging|utils)\b)|import\b.*\baccelerate\b)",
        re.MULTILINE,
    ),
    uses_compiler=re.compile(rb"\bdeepspeed\.initialize\b"),
    creates_group=re.compile(rb"\bdeepspeed\.init\w*\b"),
    packages=PACKAGES,
    adapted_loops=("trl.",),
    restored_modules=(
        *("transformers.trainer", "accelerate.", "elaswave.integrations."),
        *("lightning.", "pytorch_lightning.", "lightning_fabric."),
    ),
    machinery=("transformers.", "deepspeed.", "torchtitan.", "nemo_automodel."),
    displays=("lightning.pytorch.callbacks.progress", "pytorch_lightning.callbacks.progress"),
    metrics_by_id="_metric_attributes",
    seedable_sampler=("accelerate.data_loader", "SeedableRandomSampler"),
    optimizer_remedy="give it to accelerator.prepare or fabric.setup, or return it from configure_optimizers",
    job_names="`accelerator.job` or `fabric.job`",
)
