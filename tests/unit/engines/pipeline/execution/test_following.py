"""What a script changes in its layers takes effect as in torch, and what it reads of their notes is true, or raises."""

import copy
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from json import dumps, loads
from threading import Barrier
from types import MethodType, SimpleNamespace

import pytest
import torch
from support.stages import (
    VOCABULARY,
    WIDTH,
    Calls,
    Vectors,
    compute,
    empty_stage,
    first_stage,
    hold,
    loss_with_cuts,
    squared_error,
)
from torch import nn
from torch.nn.utils import parametrize, prune
from torch.utils.data import TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

import elaswave as ew
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.losses import deferred_head
from elaswave.engines.pipeline.models.loaded import LoadedLM
from elaswave.errors import ConfigError

X = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(1))
Y = torch.arange(8) % 3
STEPS = 4
SHIFT, PASSED = 0.0, None


@dataclass
class Options:
    temperature: float = 1.0


class Gate(nn.Module):
    slope = 1.0

    def __init__(self):
        super().__init__()
        self.linear, self.act, self.drop = nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(1.0).eval()
        self.scale, self.options, self.table = 1.0, Options(), {"gains": [1.0]}
        self.context = SimpleNamespace(act=self.act, factor=1.0)
        self.register_buffer("mask", torch.ones(WIDTH))

    def forward(self, x):
        factor = self.scale * self.slope * self.table["gains"][-1] * self.context.factor / self.options.temperature
        return self.drop(x) + self.act(self.linear(x) * factor + SHIFT) * self.mask.to(x.dtype)

    def halve(self, module, inputs, output):
        return output * self.scale / 2


class Halved(nn.Module):
    def forward(self, weight):
        return weight / 2


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), Gate(), nn.ReLU(), nn.Linear(WIDTH, 3))


def wrap_forward(module):
    before = module.forward
    module.forward = lambda x: 2 * before(x)


CHANGES = {
    "number": lambda net: setattr(net[1], "scale", net[1].scale / 2),
    "dataclass": lambda net: setattr(net[1].options, "temperature", 3.0),
    "new object": lambda net: setattr(net[1], "options", Options(0.3)),
    "list in a dict": lambda net: net[1].table["gains"].append(0.2),
    "object with a module": lambda net: setattr(net[1].context, "factor", 0.1),
    "class": lambda net: setattr(Gate, "slope", 0.2),
    "global": lambda net: globals().update(SHIFT=1.0),
    "mode": lambda net: net.train(),
    "buffer": lambda net: setattr(net[1], "mask", torch.arange(WIDTH) / 2),
    "buffer of another shape": lambda net: setattr(net[1], "mask", torch.tensor(3.0)),
    "buffer in place": lambda net: net[1].mask.data.mul_(0.3),
    "hook": lambda net: net[1].linear.register_forward_hook(lambda module, inputs, output: -output),
    "method as a hook": lambda net: net[1].linear.register_forward_hook(net[1].halve),
    "forward": lambda net: wrap_forward(net[1].linear),
    "method as forward": lambda net: setattr(net[0], "forward", MethodType(lambda own, x: x @ own.weight, net[0])),
    "submodule": lambda net: setattr(net[1], "act", nn.Softplus()),
    "layer": lambda net: net.__setitem__(2, nn.Tanh()),
    "pruning": lambda net: prune.custom_from_mask(net[0], "weight", torch.ones(WIDTH, WIDTH).tril()),
    "parametrization": lambda net: parametrize.register_parametrization(net[1].linear, "weight", Halved()),
}


@pytest.fixture(autouse=True)
def _own_globals(monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "SHIFT", 0.0)
    monkeypatch.setattr(Gate, "slope", 1.0)


def in_job(net, after_step, *settings, loss=None, before_update=lambda: None):
    losses = []
    sizes = [f"--training.steps={STEPS}", "--training.train_batch_size=8", "--run.progress=false"]
    with ew.join(ew.load_config(None, [*sizes, *settings])) as job:
        model = job.pipeline(net, TensorDataset(X, Y), loss=loss or nn.CrossEntropyLoss())
        optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                before_update()
                optimizer.step()
                losses.append(attempt.loss)
                after_step(attempt.step)
    return losses


def in_torch(net, after_step, loss=None):
    losses = []
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for step in range(1, STEPS + 1):
        optimizer.zero_grad()
        (value := (loss or nn.CrossEntropyLoss())(net(X), Y)).backward()
        optimizer.step()
        losses.append(value.item())
        after_step(step)
    return losses


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_in_the_loop_trains_what_torch_trains(name):
    def losses(train, change):
        net = network()
        globals()["SHIFT"], Gate.slope = 0.0, 1.0
        return train(net, lambda step: step in (1, 3) and change(net))

    expected = losses(in_torch, CHANGES[name])
    assert expected != pytest.approx(losses(in_torch, lambda net: None), rel=1e-3)
    assert losses(in_job, CHANGES[name]) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("name", CHANGES)
def test_a_copy_that_has_followed_has_the_bits_of_a_new_one_in_bfloat16(name):
    def loss(output, targets):
        return output.float().square().sum()

    old, new = network(), network()
    worker = first_stage(old, loss, dtype=torch.bfloat16)
    first = loss_with_cuts(worker, 2)
    later = Layers(new, seed=0, loss=loss)
    weights = [parameter.data for parameter in later.script_modules.parameters()]
    for parameter, values in zip(worker.layers.script_modules.parameters(), weights, strict=True):
        parameter.data = values  # as a script has them between two steps
    CHANGES[name](old)
    CHANGES[name](new)
    assert first != loss_with_cuts(worker, 2, step=2) == loss_with_cuts(first_stage(new, loss, dtype=torch.bfloat16))


def test_a_number_or_a_buffer_that_changes_needs_no_new_copy():
    net = network()
    worker = first_stage(net, lambda output, targets: output.sum())
    copies = dict(worker.held.modules)
    for step, name in enumerate(["number", "dataclass", "new object", "mode", "buffer", "hook"], 1):
        CHANGES[name](net)
        loss_with_cuts(worker, step=step)
    assert worker.held.modules == copies


def test_the_attributes_of_the_loss_count():
    def losses(train):
        loss = nn.CrossEntropyLoss()
        return train(network(), lambda step: setattr(loss, "label_smoothing", step / 5), loss=loss)

    assert losses(in_job) == pytest.approx(losses(in_torch), rel=1e-5)


def test_the_handle_sets_the_modes_of_layer_specs():
    worker = first_stage([ew.LayerSpec(lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(1.0)))])
    dropped = loss_with_cuts(worker)
    worker.layers.train(False)
    assert loss_with_cuts(worker, step=2) != dropped
    worker.layers.train(True)
    assert loss_with_cuts(worker, step=3) == dropped


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda net: setattr(net[1], "act", nn.PReLU()), "added, removed or replaced a parameter of layer 1"),
        (lambda net: net.append(nn.Tanh()), "added or removed a layer"),
        (lambda net: setattr(net[1], "act", nn.BatchNorm1d(WIDTH, affine=False)), "mixes samples"),
    ],
)
def test_a_change_that_the_job_cannot_follow_stops_it(change, reason):
    net = network()
    worker = first_stage(net, lambda output, targets: output.sum())
    loss_with_cuts(worker)
    change(net)
    with pytest.raises(ConfigError, match=reason):
        loss_with_cuts(worker, step=2)


def test_a_step_that_is_computed_again_has_the_values_of_its_first_attempt():
    net = network()
    worker = first_stage(net, lambda output, targets: output.sum())
    first = loss_with_cuts(worker)
    for name in ("number", "dataclass", "global", "buffer in place"):
        CHANGES[name](net)
    assert loss_with_cuts(worker) == first
    assert (net[1].scale, net[1].options.temperature, SHIFT) == (0.5, 3.0, 1.0)
    assert loss_with_cuts(worker, step=2) == pytest.approx(net(Vectors.inputs).sum().item())


class Noting(nn.Module):
    rows = 0

    def __init__(self):
        super().__init__()
        self.largest, self.means, self.counts = 0.0, [], {"calls": 0}
        self.register_buffer("total", torch.zeros(()))

    def forward(self, x):
        self.weights = x.softmax(-1)
        self.rows += len(x)
        self.counts["calls"] += 1
        self.largest = max(self.largest, x.max().item())
        self.means.append(x.mean().item())
        self.total += len(x)
        return self.weights * x


def noting_network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), Noting(), nn.Linear(WIDTH, WIDTH))


@pytest.mark.parametrize(
    "setting", ["training.seed=1", "training.activation_checkpointing=true", "training.precision=bf16"]
)
def test_one_worker_gives_the_script_true_notes_and_the_script_may_reset_them(setting):
    net, seen = noting_network(), []
    layer = net[1]

    def after_step(step):
        seen.append((layer.rows, layer.total.item(), layer.counts["calls"], len(layer.means)))
        assert layer.weights.sum().item() == pytest.approx(2, rel=1e-2)
        assert layer.largest > 0
        if step == 2:
            layer.rows = layer.counts["calls"] = 0
            layer.total.zero_()
            layer.means.clear()

    losses = in_job(net, after_step, f"--{setting}", "--training.micro_batch_size=2")
    assert seen == [(8, 8, 4, 4), (16, 16, 8, 8)] * 2
    assert losses == pytest.approx(in_torch(noting_network(), lambda step: None), rel=2e-2)


def test_dropout_that_is_turned_on_repeats_no_pass():
    net = nn.Sequential(nn.Linear(WIDTH, WIDTH), Noting(), nn.Dropout(0.5, inplace=True)).eval()
    worker = first_stage(net)
    loss_with_cuts(worker, 2)
    net.train()
    loss_with_cuts(worker, 2, step=2)
    assert net[1].counts["calls"] == 2


def test_a_cache_that_the_script_empties_is_made_again():
    def cached(linear, x):
        linear.cache = torch.full((WIDTH,), linear.base) if linear.cache is None else linear.cache
        return linear(x) * linear.cache

    layer = Calls(cached)
    vars(layer.linear).update(base=1.0, cache=None)
    worker = first_stage([layer])
    loss_with_cuts(worker)
    vars(layer.linear).update(base=2.0, cache=None)
    assert loss_with_cuts(worker, step=2) == pytest.approx(squared_error(layer(Vectors.inputs), Vectors.targets).item())


def writes_global(linear, x):
    global PASSED
    PASSED = x.detach() > 0
    return linear(x)


def reads_global(linear, x):
    return linear(x) * PASSED


def test_a_value_in_a_global_variable_is_refused_where_a_cut_may_part_it_from_its_reader():
    layers = [Calls(writes_global), Calls(reads_global)]
    expected = squared_error(nn.Sequential(*layers)(Vectors.inputs), Vectors.targets).item()
    assert loss_with_cuts(first_stage(layers, may_be_cut=False)) == pytest.approx(expected)
    with pytest.raises(ConfigError, match=r"layer 1 or the loss.*uses .*PASSED, which another layer writes"):
        loss_with_cuts(first_stage(layers))


def test_a_value_that_a_hook_puts_into_another_layer_is_refused():
    net = network()
    net[0].register_forward_hook(lambda module, inputs, output: setattr(net[1], "scale", output.mean().item()))
    with pytest.raises(ConfigError, match=r"layer 1.*uses 1\.scale, which another layer writes"):
        loss_with_cuts(first_stage(net, lambda output, targets: output.sum()))


class TwoStages:
    """Two workers in this process, each with a script's network of its own; the first one holds two layers."""

    def __init__(self, make, loss_of=lambda net: lambda output, targets: output.sum()):
        self.nets = [make(), make()]
        self.begin([empty_stage(Layers(net, seed=0, loss=loss_of(net)), source=Vectors()) for net in self.nets])

    def begin(self, stages):
        self.stages = stages
        self.way = [(0, 0, 2), (1, 2, stages[0].layers.num_layers)]
        for member, start, stop in self.way:
            self.stages[member].follow_script()
            hold(self.stages[member], range(start, stop)).trials.step = 1
        self.rounds = 0

    def step(self, step):
        first, second = self.stages
        with first.held.computing(step, is_alone=False), second.held.computing(step, is_alone=False):
            compute(self.stages, self.way, 0, step=step)
        total = first.held.follower.digest() + second.held.follower.digest()
        (is_agreed,) = {worker.held.follower.is_agreed(total, 2) for worker in self.stages}
        if is_agreed:
            return
        self.rounds += 1
        barrier, posted = Barrier(2, timeout=60), [None, None]

        def gather(member, value):
            posted[member] = dumps(value)
            barrier.wait()
            values = [*map(loads, posted)]
            barrier.wait()
            return values

        with ThreadPoolExecutor(2) as threads:
            calls = [threads.submit(self.stages[n].held.follower.agree, partial(gather, n)) for n in range(2)]
        assert str(calls[0].exception()) == str(calls[1].exception())
        calls[0].result()


@pytest.mark.parametrize("member", [0, 1])
@pytest.mark.parametrize("name", sorted(CHANGES.keys() - {"class", "global"}))
def test_a_change_on_one_worker_stops_the_job_whoever_holds_the_layer(name, member):
    job = TwoStages(network)
    job.step(1)
    CHANGES[name](job.nets[member])
    with pytest.raises(ConfigError, match="on some workers only"):
        job.step(2)


@pytest.mark.parametrize("part", ["lm_head", ""])
def test_a_hook_that_keeps_the_logits_whole_on_one_worker_stops_the_job(part, monkeypatch):
    monkeypatch.setattr(deferred_head, "chunk_tokens", lambda *_: 4)
    config = LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
    )
    nets = [LlamaForCausalLM(config)]
    nets.append(copy.deepcopy(nets[0]))
    job = TwoStages.__new__(TwoStages)
    job.begin([empty_stage(Layers(LoadedLM(net, checks_loss=True), seed=0)) for net in nets])
    job.step(1)
    nets[1].get_submodule(part).register_forward_hook(lambda *_: None)
    with pytest.raises(ConfigError, match="on some workers only"):
        job.step(2)


def test_the_same_changes_cost_no_round_and_harmless_ones_of_one_worker_a_single_one():
    job = TwoStages(network)
    for step, name in enumerate(sorted(CHANGES.keys() - {"class", "global", "parametrization", "pruning"}), 1):
        job.nets[0].eval().train(job.nets[1].training)[1].drop.train(job.nets[1][1].drop.training)
        for net in job.nets:
            CHANGES[name](net)
        job.step(step)
    assert job.rounds == 0
    for step in range(20, 23):
        job.nets[1][1].best_loss = job.nets[1][1].options.best_step = step
        job.step(step)
    assert job.rounds == 1


def test_notes_of_several_workers_raise_when_they_are_read_and_hinder_nothing_else():
    job = TwoStages(noting_network)
    for step in range(1, 4):
        job.step(step)
        for layer in (net[1] for net in job.nets):
            for note in (layer.rows / 2, layer.weights.mean().item(), layer.total, layer.counts["calls"], layer.means):
                with pytest.raises(ConfigError, match="several workers compute"):
                    str(note)
            layer.total.zero_()
            assert not copy.deepcopy(layer).state_dict()
    assert job.rounds == 1


def test_a_loss_that_reads_what_another_stage_keeps_is_refused():
    def loss_of(net):
        net[1].weights = torch.zeros(())
        return lambda output, targets: output.sum() + net[1].weights.sum()

    with pytest.raises(ConfigError, match=r"layer 2 or the loss.*uses 1\.weights, which another layer writes"):
        TwoStages(noting_network, loss_of).step(1)
