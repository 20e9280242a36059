"""A compiled pipeline of three kinds of layers, for samples of two lengths. Inductor would only make it slower."""

import sys
from functools import partial

import support.compilations  # noqa: F401
import torch
from torch import nn

import elaswave as ew
from elaswave.engines.pipeline.layers import compilation

compilation.BACKEND = "aot_eager"
WIDTH = 8


class Layer(nn.Module):
    def __init__(self, activation):
        super().__init__()
        self.widen, self.activation, self.narrow = nn.Linear(WIDTH, WIDTH), activation(), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return x + self.narrow(self.activation(self.widen(x)))


torch.manual_seed(0)
samples = [tuple(torch.randn(2, 2 + index % 2, WIDTH)) for index in range(8)]
layers = [Layer(kind) for kind in (nn.Tanh, nn.GELU, nn.SiLU)]
settings = ["--training.compile=true", "--training.train_batch_size=8", "--training.micro_batch_size=1"]
with ew.join(ew.load_config(None, [*settings, "--run.progress=false", *sys.argv[1:]])) as job:
    model = job.pipeline(layers, samples, loss=nn.MSELoss())
    optimizer = job.shard(partial(torch.optim.SGD, lr=0.1), model)
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
