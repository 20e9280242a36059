"""For the process that workers are forked from: everything that the first DeepSpeed engine imports."""

from support import deepspeed_plain, deepspeed_script, tied_pipeline  # noqa: F401

from elaswave.integrations.deepspeed.engine import warm_up

warm_up()
