"""Optimizers that need whole weights, and several optimizers, give the bits of plain torch, or are refused."""

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import accumulate
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import OneCycleLR, StepLR
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.config import Optimizer
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.phases import unsharded_steps as unsharded_steps
from elaswave.errors import ConfigError
from elaswave.state.weight_shards import WeightShard
from elaswave.state.zero import wholes
from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.schema import FRESH, Whole, group_marks, match_scalars

pytestmark = [
    pytest.mark.usefixtures("torch_as_before"),
    pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon"),
]
Muon: Any = getattr(torch.optim, "Muon", None)
X = torch.randn(1, 8, 4, generator=torch.Generator().manual_seed(0))
STEPS = 4


class Own(torch.optim.Optimizer):
    """Subtracts what `direction` makes of the optimizer, a group and a weight."""

    def __init__(self, params: Any, direction: Callable[..., torch.Tensor]) -> None:
        super().__init__(params, {"lr": 0.1, "count": 0})
        self.direction = direction

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            group["count"] += 1
            for weight in group["params"]:
                weight.sub_(self.direction(self, group, weight), alpha=group["lr"])


def with_state(name: str, make: Callable[[torch.Tensor], torch.Tensor]) -> Callable[..., torch.Tensor]:
    def direction(optimizer: Own, group: dict, weight: torch.Tensor) -> torch.Tensor:
        state = optimizer.state[weight]
        state[name] = make(weight.grad) + state.get(name, 0)
        return state[name] / state[name].float().norm().clamp(min=1) / group["count"]

    return direction


def normalised(optimizer: Own, group: dict, weight: torch.Tensor) -> torch.Tensor:
    return weight.grad / (1 + weight.grad.norm())


def never(graph: Any, inputs: Any) -> Any:
    """A compiler whose results are wrong for the model's weights, but for no weight of a trial."""
    return (lambda *given: [2 * x for x in graph(*given)]) if (6, 4) in [x.shape for x in inputs] else graph


def counting(optimizer: Own, group: dict, weight: torch.Tensor) -> torch.Tensor:
    state = optimizer.state[weight]
    state["step"] = state.get("step", 0) + 1
    return normalised(optimizer, group, weight) * 0.5 ** state["step"]


def build(make: Callable[..., list]) -> tuple[nn.Module, list, list]:
    torch.manual_seed(1)
    net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
    net[0].weight.factor = 3
    optimizers = make([net[0].weight, net[2].weight], [net[0].bias, net[2].bias])
    schedulers = [StepLR(optimizers[0], 2), *[None] * (len(optimizers) - 1)]
    if isinstance(optimizers[0], Muon):
        schedulers[0] = OneCycleLR(optimizers[0], 0.1, total_steps=10)  # changes the momentum, too
    return net, optimizers, schedulers


def train(net: nn.Module, optimizers: Any, schedule: Any, *settings: str) -> Any:
    sizes = [f"--training.steps={STEPS}", "--training.train_batch_size=1", "--training.micro_batch_size=1"]
    with ew.join(ew.load_config(None, [*sizes, "--training.numerics=fast", "--run.progress=false", *settings])) as job:
        model = job.pipeline(net, TensorDataset(X, 9 * X), loss=nn.MSELoss())
        handle = job.shard(optimizers, model, schedule=schedule)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                handle.step()
    return handle.rule


ACCEPTED = {
    "Muon alone": lambda matrices, rest: [Muon(matrices)],
    "Muon and AdamW": lambda matrices, rest: [Muon(matrices, nesterov=False), AdamW(rest)],
    "two states of one name": lambda matrices, rest: [Muon(matrices), SGD(rest, lr=0.1, momentum=0.9)],
    "two elementwise": lambda matrices, rest: [SGD(matrices, lr=0.1, momentum=0.9), AdamW(rest)],
    "no state": lambda matrices, rest: [Own(matrices + rest, lambda _, __, w: w.grad / (1 + w.grad.norm()))],
    "an attribute": lambda matrices, rest: [
        Own(matrices, lambda _, __, w: w.grad * getattr(w, "factor", 1) / (1 + w.grad.norm()))
    ],
    "an attribute for an elementwise rule": lambda matrices, rest: [
        Own(matrices + rest, lambda _, __, w: w.grad * getattr(w, "factor", 1) / 9)
    ],
    "a compiled step": lambda matrices, rest: [Own(matrices, torch.compile(normalised, backend=never)), AdamW(rest)],
    "two kinds of counts": lambda matrices, rest: [Own(matrices, counting), AdamW(rest, fused=False)],
    "bfloat16": lambda matrices, rest: [Own(matrices + rest, with_state("sum", torch.Tensor.bfloat16))],
}


@pytest.mark.parametrize("case", ACCEPTED)
def test_optimizers_give_the_bits_of_plain_torch(case: str):
    plain, optimizers, schedulers = build(ACCEPTED[case])
    for _ in range(STEPS):
        plain.zero_grad()
        nn.functional.mse_loss(plain(X), 9 * X).backward()
        for stepped in (*optimizers, schedulers[0]):
            with torch.compiler.set_stance("force_eager"):
                stepped.step()
    net, optimizers, schedulers = build(ACCEPTED[case])
    train(net, optimizers, schedulers)
    assert all(map(torch.equal, net.parameters(), plain.parameters(), strict=True))


REFUSED = {
    "depends on other weights": lambda _, group, w: w.grad / sum(other.grad.norm() for other in group["params"]),
    "random numbers": lambda _, __, w: w.grad + torch.rand_like(w),
    "neither one number nor one per element": with_state("rows", partial(torch.sum, dim=-1, keepdim=True)),
    "differs from weight to weight": with_state("norm", torch.norm),
    r"for 0\.weight, it keeps other state 'rows'": lambda own, group, w: with_state(
        "rows", lambda x: x.sum(1, keepdim=True) if x.shape == (6, 4) else x
    )(own, group, w),
    "doesn't fit into float32": with_state("sum", torch.Tensor.double),
}


@pytest.mark.parametrize("why", REFUSED)
def test_an_optimizer_that_cannot_step_a_weight_alone_is_refused(why: str):
    with pytest.raises(ConfigError, match=f"Own.*{why}"):
        train(*build(lambda matrices, rest: [Own(matrices, REFUSED[why]), AdamW(rest)]))


def test_mistakes_in_the_lists_are_refused():
    with pytest.raises(ConfigError, match=r"another optimizer has 0\.weight"):
        train(*build(lambda matrices, rest: [Muon(matrices), AdamW(matrices + rest)]))
    net, optimizers, (scheduler, _) = build(ACCEPTED["Muon and AdamW"])
    for schedule, why in (
        ([scheduler], "for each optimizer"),
        ([None, scheduler], "for another optimizer"),
        (scheduler, "for another optimizer"),
    ):
        with pytest.raises(ConfigError, match=why):
            train(net, optimizers, schedule)
    with pytest.raises(ConfigError, match=r"only supports 2D.*beside Muon"):
        train(net, Muon, None)


def test_muon_beside_adamw_takes_the_memory_of_adamw_and_no_state_changes_its_meaning():
    rule = train(*build(ACCEPTED["Muon and AdamW"]))
    assert [*rule.schema.kinds] == ["master", "exp_avg", "exp_avg_sq"]
    other = train(*build(lambda matrices, rest: [Muon(matrices[:1]), AdamW(matrices[1:] + rest)]))
    with pytest.raises(ConfigError, match="had another optimizer"):
        match_scalars({FRESH: False, "1.step": 4.0, **group_marks(rule.groups)}, other.groups)


class Experts(nn.Module):
    """Has a matrix that never gets a gradient, too."""

    def __init__(self) -> None:
        super().__init__()
        self.experts = nn.Parameter(torch.randn(3, 4, 4))
        self.embed, self.router, self.unused = (nn.Linear(4, 4) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.einsum("bsi,eio->bseo", self.embed(self.router(x)), self.experts).tanh().sum(2)


def test_the_muon_of_a_config_takes_the_hidden_matrices_and_each_expert(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(wholes, "BATCH_ELEMENTS", 32)

    def make_net() -> nn.Sequential:
        torch.manual_seed(1)
        return nn.Sequential(nn.Linear(4, 4), Experts(), nn.Linear(4, 4), nn.Linear(4, 4))

    plain = make_net()
    experts = [nn.Parameter(matrix) for matrix in plain[1].experts.data]
    for_muon = [plain[1].router.weight, plain[1].unused.weight, plain[3].weight]
    rest = [weight for weight in plain.parameters() if weight not in {*for_muon, plain[1].experts}]
    muon = Muon(for_muon + experts, lr=0.01, adjust_lr_fn="match_rms_adamw")
    adamw = AdamW(rest, lr=0.01, betas=(0.9, 0.95), weight_decay=0.1)
    for _ in range(STEPS):
        plain.zero_grad()
        nn.functional.mse_loss(plain(X), 9 * X).backward()
        for matrix, gradient in zip(experts, plain[1].experts.grad, strict=True):
            matrix.grad = gradient
        muon.step()
        adamw.step()
    net = make_net()
    groups = '--optimizer.groups=[{names=["2.*"], muon=false}, {names=["3.*"], muon=true}]'
    make = optimizer_maker(Optimizer(name="muon", lr=0.01))
    rule = train(net, make, None, groups, "--optimizer.name=muon", "--optimizer.decay=all", "--training.clip_norm=0")
    stepped = [(whole.name, whole.shape) for whole in rule.wholes]
    assert stepped[:2] == [("1.experts", (2, 4, 4)), ("1.experts", (1, 4, 4))]
    assert [name for name, _ in stepped[2:]] == ["1.router.weight", "1.unused.weight", "3.weight"]
    torch.testing.assert_close(net.state_dict(), plain.state_dict(), rtol=0, atol=3e-4)  # they move by 2e-2


def test_the_muon_of_a_config_needs_a_matrix():
    with pytest.raises(ConfigError, match="would get no matrix"):
        train(build(ACCEPTED["Muon alone"])[0], optimizer_maker(Optimizer(name="muon")), None, "--optimizer.name=muon")


@pytest.mark.parametrize(
    ("shape", "dim", "blocks"), [((12, 50), 0, 3), ((12, 50), 1, 1), ((6, 10, 10), 0, 1), ((5, 12, 10), 1, 2)]
)
def test_slices_in_several_shards_are_joined_and_divided(shape, dim, blocks, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(wholes, "BATCH_ELEMENTS", 250)
    weight = torch.arange(600.0).view(shape)
    parts = [WeightShard(dim, blocks, 2, position, shape[dim]) for position in range(2)]
    flat = torch.cat([part.view_in(weight).flatten() for part in parts])
    layout = cut([300, 300], 4, chunk=16, buckets=[((0,), (0, 2)), ((1,), (1, 3))])
    shards = [torch.cat([flat[start:stop] for start, stop in ranges]) for ranges in layout.shards]
    whole = Whole("w", shape, (((0, 300), parts[0]), ((300, 600), parts[1])), 0, {})
    batches = [*wholes._in_batches(optimizer_maker(Optimizer(name="muon"))([torch.zeros(1)]), whole)]
    joined = {}
    for batch, _, pieces in unsharded_steps.assign(batches, layout)[0]:
        owned = [[shards[piece.owner][piece.in_shard]] for piece in pieces]
        (joined[batch.spans],) = unsharded_steps._joined(batch, owned, flat.device)
        divided = unsharded_steps._divided(batch, pieces, {"master": joined[batch.spans]})
        torch.testing.assert_close(divided, owned, rtol=0, atol=0)
    assert torch.equal(torch.cat([joined[batch.spans] for batch in batches]), weight)


@pytest.mark.parametrize(("replicas", "most_moved"), [(1, 0), (2, 0.2), (3, 0.3), (8, 0.5)])
def test_the_work_on_a_stage_of_llama_7b_is_even_and_most_elements_stay(replicas: int, most_moved: float):
    shapes = 8 * [*[(4096, 4096)] * 4, (11_008, 4096), (11_008, 4096), (4096, 11_008)]
    bounds = [*accumulate(map(math.prod, shapes), initial=0)]
    weights = [Whole("", shape, (((bounds[n], bounds[n + 1]), None),), 0, {}) for n, shape in enumerate(shapes)]
    work = Counter[int]()
    moved = 0
    for assignments in unsharded_steps.assign(weights, cut([bounds[7]] * 8, replicas)):
        for whole, stepper, pieces in assignments:
            work[stepper] += unsharded_steps.cost_of(whole.shape)
            moved += sum(piece.size for piece in pieces if piece.owner != stepper)
    assert work.total() == pytest.approx(sum(map(unsharded_steps.cost_of, shapes)))
    assert max(work.values()) < 1.07 * work.total() / replicas
    assert moved <= most_moved * bounds[-1]
