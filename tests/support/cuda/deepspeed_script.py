"""DeepSpeed's own engine: `deepspeed_script.py deepspeed STAGE [bf16]`."""

import sys

import deepspeed
from support.cuda import course
from support.scripts.deepspeed_script import SETTINGS, batch, make_net
from torch.nn.functional import cross_entropy

from elaswave.integrations.deepspeed import elastic


def build(settings):
    net = make_net()
    return deepspeed.initialize(model=net, model_parameters=net.parameters(), config=settings)[0]


zero = {"stage": int(sys.argv[2]), "reduce_bucket_size": 1000}
settings = SETTINGS | {"zero_optimization": zero, "bf16": {"enabled": "bf16" in sys.argv}}
with elastic.join(settings, build, steps=course.STEPS) as job:
    engine = job.engine
    for attempt in job.attempts():
        with attempt:
            for number in attempt.micro_batches:
                x, y = batch(attempt.step, number)
                weight = next(engine.parameters())
                assert weight.is_cuda
                engine.backward(cross_entropy(engine(x.to(weight)).float(), y.to(engine.device)))
                engine.step()
        course.after_attempt(job)
