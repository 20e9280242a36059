"""For the process that workers are forked from: everything that the first DeepSpeed engine imports."""

from support.frameworks import deepspeed_plain  # noqa: F401
from support.models import tied_pipeline  # noqa: F401
from support.scripts import deepspeed_script  # noqa: F401

from elaswave.integrations.deepspeed.engine import warm_up

warm_up()
