"""Optimizers that make their state in their constructors, each as somebody might write it."""

from functools import partial

import torch


class Averaging(torch.optim.Optimizer):
    """Elementwise; its state is a plain tensor also for a sharded parameter, and a copy of the weights."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, {"lr": lr})
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter] = {
                    "count": 0,
                    "mean": torch.full(parameter.shape, 0.125),
                    "start": parameter.detach().clone(),
                }

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in (parameter for parameter in group["params"] if parameter.grad is not None):
                state = self.state[parameter]
                state["count"] += 1
                state["mean"].add_((parameter.grad - state["mean"]) / (1 + state["count"]))
                parameter.sub_((state["mean"] + (parameter - state["start"])) * group["lr"])


class ByColumn(torch.optim.Optimizer):
    """Needs whole parameters: it has a number for each column, and a list of matrices."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, {"lr": lr})
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter]["columns"] = parameter.new_ones(parameter.shape[-1])
                self.state[parameter]["mixers"] = [torch.eye(parameter.shape[-1])]

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in (parameter for parameter in group["params"] if parameter.grad is not None):
                state = self.state[parameter]
                state["columns"] += parameter.grad.square().reshape(-1, parameter.shape[-1]).mean(0)
                parameter.sub_(parameter.grad @ state["mixers"][0] / state["columns"].sqrt() * group["lr"])


def _with_unstored_argument(base):
    class Renaming(base):
        """Nobody but the script can call its constructor."""

        def __init__(self, parameters, *, rate):
            super().__init__(parameters, lr=rate)

    return partial(Renaming, rate=0.05)


CONSTRUCTING = [Averaging, ByColumn, _with_unstored_argument(Averaging), _with_unstored_argument(ByColumn)]
