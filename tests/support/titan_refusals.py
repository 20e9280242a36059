"""Prints what keeps torchtitan's expert parallelism from being elastic, for each way to dispatch tokens."""

import support.titan_on_cpu  # noqa: F401

# isort: split
from support.titan_recipes import experts

from elaswave.integrations.torchtitan import recipe
from elaswave.integrations.torchtitan.trainer import Trainer

for dispatch in ("standard", "deepep"):
    config = experts(4, dispatch)
    config.parallelism.expert_parallel_degree = 2
    print(f"{dispatch}:", *recipe.refusals(config, Trainer, Trainer))  # noqa: T201
