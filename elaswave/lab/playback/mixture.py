"""A mixture of experts with the larger kernels of torchtitan's, whose router is perfectly balanced."""

import torch
from torch import nn
from torch.nn.functional import linear, silu

from elaswave.lab.playback.parallel import Axis, Layout, local_shard
from elaswave.lab.playback.setup import Shape


class Experts(nn.Module):
    """The experts of one worker. As each gets equally many tokens, their grouped product is a batched product."""

    def __init__(self, shape: Shape, axis: Axis) -> None:
        super().__init__()
        self.gate = axis.weight(shape.experts, shape.inner_width, shape.width, cut=0)
        self.up = axis.weight(shape.experts, shape.inner_width, shape.width, cut=0)
        self.down = axis.weight(shape.experts, shape.width, shape.inner_width, cut=0)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        gate, up, down = (local_shard(weight).to(tokens.dtype).mT for weight in (self.gate, self.up, self.down))
        by_expert = tokens.unflatten(0, (len(gate), -1))
        return (silu(by_expert.bmm(gate)) * by_expert.bmm(up)).bmm(down)


class Mixture(nn.Module):
    def __init__(self, shape: Shape, layout: Layout) -> None:
        """Create the router and this worker's experts, which expert parallelism splits as `layout` says."""
        super().__init__()
        self._axis = layout.experts
        self._num_chosen = shape.active_experts
        self.router = layout.tensor.weight(shape.experts, shape.width)
        self.experts = Experts(shape, layout.experts)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Route each token to its top experts, and return the sum of their outputs, weighted by the router's scores."""
        tokens = x.flatten(0, 1)
        scores = linear(tokens.float(), local_shard(self.router).float()).softmax(-1)
        router_weights, expert_ids = scores.topk(self._num_chosen)
        counts = torch.zeros_like(scores, dtype=torch.bool).scatter_(1, expert_ids, value=True).sum(0)
        order = expert_ids.flatten().argsort(stable=True)
        token_ids = order // self._num_chosen
        expert_outputs = self._run_experts(tokens[token_ids], counts)
        weighted = (expert_outputs.float() * router_weights.flatten()[order, None]).to(x.dtype)
        return torch.zeros_like(tokens).index_add_(0, token_ids, weighted).view_as(x)

    def _run_experts(self, tokens: torch.Tensor, counts: torch.Tensor) -> torch.Tensor:
        """Send tokens to the workers that hold their experts, and return the experts' outputs in the same order."""
        axis = self._axis
        if axis.size == 1:
            return self.experts(tokens).flatten(0, 1)
        axis.all_to_all(counts).view(axis.size, -1).sum(1).cpu()  # the host needs the sizes of the messages
        arrived = axis.all_to_all(tokens)
        by_expert = torch.arange(len(arrived), device=arrived.device)  # stands in for the sort by expert
        expert_outputs = self.experts(arrived[by_expert]).flatten(0, 1)
        return axis.all_to_all(torch.empty_like(expert_outputs).index_copy_(0, by_expert, expert_outputs))
