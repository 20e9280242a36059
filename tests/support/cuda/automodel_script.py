"""`python -m nemo_automodel.cli.app`."""

import sys

from nemo_automodel.cli.app import main
from nemo_automodel.recipes.llm import train_ft  # noqa: F401
from support.cuda import course
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam

FSDPParam.to_accumulated_grad_if_needed = lambda _: None  # Automodel wraps this method, which torch has removed
course.follow(sys.modules["elaswave.integrations.automodel.recipe"].Recipe)
main()
