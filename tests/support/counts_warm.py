"""For the process that counted workers are forked from: everything that they import."""

import importlib.util
import sys

import torch._dynamo  # noqa: F401
from support.scripts import counts_script

import elaswave.engines.loop.engine
import elaswave.engines.pipeline.handles.optimizer
import elaswave.engines.sharded.engine
import elaswave.job  # noqa: F401
from elaswave.integrations.deepspeed.engine import warm_up

if importlib.util.find_spec("deepspeed") is not None:
    warm_up()
del sys.modules[counts_script.__name__]  # workers run it as `__main__`
