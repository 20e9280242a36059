"""Whatever a script puts into the loss or into the backward pass trains as in torch with gradient accumulation."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import elaswave as ew
from elaswave.errors import ConfigError

pytestmark = pytest.mark.usefixtures("torch_as_before")
STEPS, BATCH, CLASSES, RATE = 3, 8, 5, 0.2
X = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0))
CLASS_OF = torch.arange(STEPS * BATCH) * 7 % 11 % CLASSES
LABELS = CLASS_OF.masked_fill(X[:, 0] > 0, -100)
ROWS = X[:, :1] * torch.arange(CLASSES)
summed = partial(F.cross_entropy, reduction="sum")


class InOrder:
    in_order = True

    def __init__(self, targets):
        self.targets = targets

    def __len__(self):
        return len(X)

    def identity(self):
        return "rows"

    def sample(self, index):
        return X[index]

    def batch(self, ids):
        return X[[*ids]], self.targets[[*ids]]


class Calls(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class Script:
    """A model and a loss. `parts` gives the sum and the count for torch, if the loss doesn't."""

    def __init__(self, function=torch.tanh, loss=None, targets=LABELS):
        torch.manual_seed(1)
        self.net = nn.Sequential(nn.Linear(4, 8), Calls(function), nn.Linear(8, CLASSES))
        self.loss, self.targets = loss or nn.CrossEntropyLoss(), targets
        self.trained, self.others = [*self.net.parameters()], []
        self.before = self.after = lambda step: None

    def parts(self, output, y):
        result = summed(output, y) if isinstance(self.loss, nn.CrossEntropyLoss) else self.loss(output, y)
        return result if isinstance(result, tuple) else (result, (y != -100).sum())

    def in_torch(self, size=2, clip_norm=0.0):
        optimizer = torch.optim.SGD(self.trained, lr=RATE, momentum=0.5)
        for step, (x, y) in enumerate(zip(X.split(BATCH), self.targets.split(BATCH), strict=True), 1):
            self.before(step)
            optimizer.zero_grad()
            sums, counts = zip(*map(self.parts, map(self.net, x.split(size)), y.split(size), strict=True), strict=True)
            for total in sums:
                (total / sum(counts)).backward()
            nn.utils.clip_grad_norm_(self.trained, clip_norm or torch.inf)
            optimizer.step()
            self.after(step)
        return self.values()

    def in_job(self, before_step=lambda: None, checkpoint=None, **training):
        training = {"steps": STEPS, "train_batch_size": BATCH, **training}
        with ew.join(ew.Config(training=training, checkpoint=checkpoint or {}, run={"progress": False})) as job:
            model = job.pipeline(self.net, InOrder(self.targets), loss=self.loss)
            optimizer = job.shard(torch.optim.SGD(self.trained, lr=RATE, momentum=0.5), model)
            for attempt in job.attempts():
                with attempt:
                    self.before(attempt.step)
                    model.forward_backward(attempt.micro_batches)
                    before_step()
                    optimizer.step()
                    self.after(attempt.step)
            self.repetitions = job.member.engine.open_step.scales.loss_changes
        return self.values()

    def values(self):
        return [x.detach().clone() for x in (*self.trained, *self.others)]


def check(make, **training):
    script = make()
    expected = make().in_torch(training.get("micro_batch_size", 2), training.get("clip_norm", 0.0))
    tolerance = 3e-2 if "precision" in training else 1e-5
    torch.testing.assert_close(script.in_job(**training), expected, rtol=tolerance, atol=tolerance)
    return script


# -- terms in the backward pass --------------------------------------------------------------------------------


def pull(gradient):
    return gradient + 0.05


def hooked(hook, x):
    y = x.tanh()
    y.register_hook(hook)
    return y


def with_node_hook(x):
    y = x.tanh()
    y.grad_fn.register_prehook(lambda gradients: (pull(gradients[0]),))
    return y


class AddsLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, auxiliary):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient, torch.tensor(0.1)


TERMS = {
    "pull": partial(hooked, pull),
    "clamp": partial(hooked, lambda gradient: gradient.clamp(-0.01, 0.01)),
    "node": with_node_hook,
    "function": lambda x: AddsLoss.apply(x, x.square().mean()),
    "some batches": lambda x: hooked(pull, x) if x[0, 0] > 0.5 else x.tanh(),
}
COUNTS = {  # with the number of repeated steps
    "of torch": (None, 1),
    "of targets": (lambda out, y: (summed(out, y), (y != -100).sum()), 1),
    "in proportion": (lambda out, y: (summed(out, y), 3 * (y != -100).sum()), 2),
    "of outputs": (lambda out, y: (summed(out, y), out.detach().sigmoid().sum()), STEPS + 1),
}


@pytest.mark.parametrize("term", TERMS)
def test_a_term_in_the_backward_pass_has_the_size_of_torch(term):
    assert check(lambda: Script(TERMS[term])).repetitions == 1


@pytest.mark.parametrize("numerics", ["exact", "compact", "fast"])
@pytest.mark.parametrize("count", COUNTS)
def test_a_step_is_repeated_only_if_its_count_was_not_foreseen(count, numerics):
    loss, repetitions = COUNTS[count]
    assert check(lambda: Script(TERMS["pull"], loss), numerics=numerics).repetitions == repetitions


def test_no_step_is_repeated_without_such_a_term_or_without_ignored_targets():
    assert not check(lambda: Script(loss=COUNTS["of outputs"][0]), activation_checkpointing=True).repetitions
    assert not check(lambda: Script(TERMS["pull"], targets=CLASS_OF)).repetitions


LATE_HOOKS = {
    "weight": lambda net: net[0].weight.register_hook(pull),
    "module": lambda net: net[1].register_full_backward_hook(lambda module, inputs, outputs: (pull(inputs[0]),)),
}


@pytest.mark.parametrize("hook", LATE_HOOKS)
def test_a_hook_that_comes_within_the_loop_has_that_size(hook):
    def make():
        script = Script(loss=COUNTS["in proportion"][0])
        script.before = lambda step: step == 2 and LATE_HOOKS[hook](script.net)
        return script

    check(make)


def test_a_resumed_run_goes_on_counting_ahead(tmp_path):
    make = partial(Script, TERMS["some batches"], COUNTS["in proportion"][0])
    checkpoint = {"folder": str(tmp_path), "every_steps": 1, "resume": "auto"}
    make().in_job(checkpoint=checkpoint, steps=2)
    resumed = make()
    assert all(map(torch.equal, resumed.in_job(checkpoint=checkpoint), make().in_job(), strict=True))
    assert resumed.repetitions == 2


# -- parameters of a loss --------------------------------------------------------------------------------------


class Centres(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_scale, self.centres = nn.Parameter(torch.zeros(())), nn.Parameter(torch.eye(CLASSES))
        self.unused = nn.Parameter(torch.ones(2))

    def forward(self, output, y):
        return summed(output @ self.centres * self.log_scale.exp(), y)


def in_module():
    loss = Centres()
    return loss, [*loss.parameters()]


def in_closure():
    log_variance = torch.zeros(1, requires_grad=True)
    return lambda out, y: (summed(out, y) / log_variance.exp() + log_variance * (y >= 0).sum())[0], [log_variance]


def in_partial():
    bias = nn.Parameter(torch.zeros(CLASSES))
    return partial(lambda bias, out, y: summed(out + bias, y), bias), [bias]


def with_own_optimizer(make_loss=in_module, every=1):
    script = Script(TERMS["pull"])  # so that a step is repeated
    script.loss, script.others = make_loss()
    script.own_optimizer = torch.optim.SGD(script.others, lr=RATE, momentum=0.5)

    def after(step):
        if step % every == 0:
            script.own_optimizer.step()
            script.own_optimizer.zero_grad()

    script.after = after
    return script


@pytest.mark.parametrize("training", [{"clip_norm": 0.3}, {"precision": "bf16"}], ids=str)
@pytest.mark.parametrize("make_loss", [in_module, in_closure, in_partial])
def test_the_job_trains_the_parameters_of_a_loss_that_its_optimizer_has(make_loss, training):
    def make():
        script = Script()
        script.loss, own = make_loss()
        script.trained += own
        return script

    check(make, **training)


@pytest.mark.parametrize(("make_loss", "every"), [(in_module, 1), (in_closure, 1), (in_partial, 2)])
def test_the_script_may_step_them_itself(make_loss, every):
    check(partial(with_own_optimizer, make_loss, every))


def test_stepping_them_before_their_gradient_is_there_is_refused():
    script = with_own_optimizer()
    with pytest.raises(ConfigError, match=r"give job\.shard a list of all optimizers"):
        script.in_job(before_step=script.own_optimizer.step)


def test_their_accumulated_gradient_survives_a_stop(tmp_path):
    checkpoint = {"folder": str(tmp_path), "every_steps": 1, "resume": "auto"}
    with_own_optimizer(every=3).in_job(checkpoint=checkpoint, steps=2)
    resumed = with_own_optimizer(every=3).in_job(checkpoint=checkpoint)
    assert all(map(torch.equal, resumed, with_own_optimizer(every=3).in_job(), strict=True))


def with_penalty(first_step=1):
    script = Script()
    net, steps = script.net, []
    script.before = steps.append

    def loss(output, y):
        penalty = sum(weight.abs().sum() for weight in net.parameters()) if len(steps) + 1 >= first_step else 0
        return summed(output, y) + 0.02 * penalty

    script.loss = loss
    return script


@pytest.mark.parametrize("precision", [{}, {"precision": "bf16"}], ids=str)
def test_a_loss_may_use_the_weights_of_the_model(precision):
    check(with_penalty, **precision)


def test_a_weight_that_the_loss_begins_to_use_later_is_refused_if_its_gradient_would_be_lost():
    with pytest.raises(RuntimeError, match=r"lacks that weight .* from the first micro-batch on"):
        with_penalty(first_step=3).in_job(precision="bf16")


def test_a_parameter_that_a_loss_makes_by_itself_is_refused():
    script = Script()
    script.loss = lambda output, y: summed(output * nn.Parameter(torch.ones(())), y)
    with pytest.raises(ConfigError, match=r"uses a parameter of shape \(\) that would get no gradient"):
        script.in_job()


@pytest.mark.parametrize("precision", [{}, {"precision": "bf16"}], ids=str)
def test_a_loss_may_have_a_frozen_module(precision):
    def make():
        script = Script(targets=ROWS)
        features = nn.Sequential(nn.Linear(CLASSES, 6), nn.LayerNorm(6)).requires_grad_(False)
        teacher = copy.deepcopy(features).requires_grad_()

        def loss(output, y):
            with torch.no_grad():
                wanted = teacher(y)
            return F.mse_loss(features(output), wanted, reduction="sum")

        script.loss = loss
        return script

    check(make, **precision)


# -- means, and losses that compare samples --------------------------------------------------------------------


def info_nce(output, y, reduction="mean"):
    similarities = F.normalize(output) @ F.normalize(y + 1).T / 0.5
    return F.cross_entropy(similarities, torch.arange(len(y)), reduction=reduction)


def as_mean(loss, targets):
    """Return a script whose loss is a mean; torch gets the whole batch."""
    script = Script(loss=loss, targets=targets)
    script.parts = lambda output, y: (loss(output, y), 1)
    return script


MEANS = {
    "smoothed": (lambda out, y: F.cross_entropy(out, y, label_smoothing=0.1), LABELS),
    "mixed": (lambda out, y: F.mse_loss(out, y) + 0.1 * F.l1_loss(out, y), ROWS),
    "flattened": (lambda out, y: F.mse_loss(out.flatten(), y.flatten()), ROWS),
    "bounded": (lambda out, y: F.binary_cross_entropy(out.sigmoid(), y), (ROWS > 0).float()),
}


@pytest.mark.parametrize("size", [{}, {"micro_batch_size": 1}], ids=str)
@pytest.mark.parametrize("mean", MEANS)
def test_a_function_that_returns_a_mean_trains_the_mean_of_the_whole_batch(mean, size):
    torch.testing.assert_close(as_mean(*MEANS[mean]).in_job(**size), as_mean(*MEANS[mean]).in_torch(BATCH))


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize(
    "loss",
    [
        lambda out, y: F.cross_entropy(out, y, torch.arange(1.0, 6.0)),
        lambda out, y: (F.cross_entropy(out, y), len(y)),
        lambda out, y: F.cross_entropy(out, y) + 1e-3 * out.abs().sum(),
    ],
)
def test_a_mean_with_another_count_is_refused(loss, size):
    with pytest.raises(ConfigError, match="return the sum and the count"):
        as_mean(loss, CLASS_OF).in_job(micro_batch_size=size)


@pytest.mark.parametrize("loss", [info_nce, lambda out, y: (info_nce(out, y, "sum"), len(y))])
def test_a_loss_that_compares_samples_needs_a_chosen_size(loss):
    with pytest.raises(ConfigError, match=r"compares the samples.*set training\.micro_batch_size"):
        as_mean(loss, ROWS).in_job()
    for size in (4, BATCH):
        found = as_mean(loss, ROWS).in_job(micro_batch_size=size)
        torch.testing.assert_close(found, as_mean(info_nce, ROWS).in_torch(size))


@pytest.mark.parametrize(
    ("last", "loss"),
    [
        (lambda x: (x, x.square().mean()), lambda out, y: summed(out[0], y) + out[1]),
        (lambda x: torch.stack([x, x.tanh()]), lambda out, y: summed(out[0] * out[1], y)),
        (lambda x: x, lambda out, y: summed(out.view(2, CLASSES), y)),
        (lambda x: x, lambda out, y: summed(out, y) + 100),
        (lambda x: x, lambda out, y: summed(out, y) + 0.1 * out.square().mean()),
    ],
    ids=["beside a scalar", "stacked heads", "fixed size", "constant", "beside a mean"],
)
def test_a_sum_over_samples_is_not_mistaken(last, loss):
    def make():
        script = Script(loss=loss)
        script.net.append(Calls(last))
        return script

    check(make)
