"""A pipeline's loss and gradients have the scale and the precision that they have in plain torch."""

import copy
import json
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import MANIFEST_FILE
from elaswave.state.checkpoint.migrate import REVISION_0_6, REVISION_KEY

pytestmark = pytest.mark.usefixtures("torch_as_before")
STEPS, BATCH, CLASSES, RATE = 2, 12, 5, 0.02
X = torch.randn(BATCH, 4, generator=torch.Generator().manual_seed(0)).bfloat16().float()
LABELS = torch.tensor([1, -100, -100, 0, 4, -100, -100, -100, -100, 2, -100, 3])
ROWS = X[:, :1].repeat(1, CLASSES)


def network(*more):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), *more, nn.Linear(8, CLASSES))


def train(net, targets, loss, *, before=lambda model: None, in_step=lambda: None, checkpoint=None, **training):
    """Train on one global batch, and return the losses."""
    losses = []
    training = {"steps": STEPS, "train_batch_size": BATCH, "micro_batch_size": BATCH, **training}
    with ew.join(ew.Config(training=training, checkpoint=checkpoint or {}, run={"progress": False})) as job:
        model = job.pipeline(net, TensorDataset(X, targets), loss=loss)
        optimizer = job.shard(torch.optim.SGD(net.parameters(), lr=RATE), model)
        before(model)
        for attempt in job.attempts():
            with attempt:
                in_step()
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
    return losses


def in_torch(net, targets, loss):
    optimizer, losses = torch.optim.SGD(net.parameters(), lr=RATE), []
    for _ in range(STEPS):
        optimizer.zero_grad()
        losses.append(loss(net(X), targets))
        losses[-1].backward()
        optimizer.step()
    return pytest.approx([loss.item() for loss in losses], rel=1e-5)


def check_weights(net, plain):
    torch.testing.assert_close(net.state_dict(), plain.state_dict(), rtol=1e-6, atol=1e-6)


class Doubled(nn.MSELoss):
    def forward(self, output, targets):
        return 2 * super().forward(output, targets)


@pytest.mark.parametrize(
    ("loss", "targets"),
    [
        (nn.MSELoss(reduction="sum"), ROWS),
        (Doubled(reduction="sum"), ROWS),
        (nn.CrossEntropyLoss(torch.arange(1.0, 6.0), reduction="sum"), LABELS),
        (partial(F.cross_entropy, reduction="sum"), LABELS),
    ],
)
def test_a_summed_loss_is_not_divided(loss, targets):
    net, plain = network(), network()
    assert train(net, targets, loss, micro_batch_size=4) == in_torch(plain, targets, loss)
    check_weights(net, plain)


def test_a_sum_that_a_release_has_averaged_goes_on_as_a_sum_with_one_warning(tmp_path, capsys):
    checkpoint = {"folder": str(tmp_path), "every_steps": STEPS, "resume": "auto"}
    train(network(), ROWS, nn.MSELoss(reduction="sum"), checkpoint=checkpoint)
    (manifest,) = tmp_path.rglob(MANIFEST_FILE)
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {REVISION_KEY: REVISION_0_6}))
    losses = train(network(), ROWS, nn.MSELoss(reduction="sum"), checkpoint=checkpoint, steps=2 * STEPS)
    assert losses == train(network(), ROWS, nn.MSELoss(reduction="sum"), steps=2 * STEPS)
    assert capsys.readouterr().err.count("is of an earlier release") == 1


def own_sum(output, targets):
    return F.cross_entropy(output, targets, reduction="sum")


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), own_sum])
def test_a_loss_under_bf16_is_that_of_autocast(loss):
    net = network()[:1].bfloat16().float()  # so that both have the same logits
    with torch.autocast("cpu", torch.bfloat16):
        expected = F.cross_entropy(net(X), LABELS).item()
    assert train(net, LABELS, loss, precision="bf16")[0] == pytest.approx(expected, rel=1e-6)


def clamp(gradient):
    return gradient.clamp(-0.02, 0.02)


HOOKS = {
    "weight": lambda net: net[0].weight.register_hook(clamp),
    "module": lambda net: net[1].register_full_backward_hook(lambda module, inputs, outputs: (clamp(inputs[0]),)),
}


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), nn.CrossEntropyLoss(torch.arange(1.0, 6.0)), own_sum])
def test_a_hook_sees_the_gradient_of_torch_when_labels_are_ignored(loss, hook):
    net, plain = network(), network()
    HOOKS[hook](net), HOOKS[hook](plain)
    micro_batch_size = 4 if hook == "module" else BATCH  # a weight's hook sees the sum over a micro-batch
    expected = in_torch(plain, LABELS, F.cross_entropy if loss is own_sum else loss)
    assert train(net, LABELS, loss, micro_batch_size=micro_batch_size) == expected
    check_weights(net, plain)


@pytest.mark.parametrize("by_handle", [False, True])
def test_a_model_in_eval_trains_without_dropout(by_handle):
    net = network(nn.Dropout(0.5))
    plain = copy.deepcopy(net).eval()
    losses = train(net, ROWS, nn.MSELoss(), before=lambda model: (model if by_handle else net).eval())
    assert losses == in_torch(plain, ROWS, nn.MSELoss())
    check_weights(net, plain)


def test_an_error_without_a_launcher_saves_the_last_step(tmp_path, monkeypatch):
    monkeypatch.setenv("ELASWAVE_RUNS", str(tmp_path))
    divisors = [0, 1]
    with pytest.raises(ZeroDivisionError):
        train(network(), ROWS, nn.MSELoss(), in_step=lambda: 1 / divisors.pop())
    assert [path.parent.name for path in tmp_path.rglob(MANIFEST_FILE)] == ["step-00000001"]


def test_a_checkpoint_whose_variables_cannot_be_read_resumes_only_if_they_may_be_lost(tmp_path, monkeypatch):
    checkpoint = {"folder": str(tmp_path), "every_steps": STEPS, "resume": "auto"}
    train(network(), ROWS, nn.MSELoss(), checkpoint=checkpoint)
    torch.save(None, next(tmp_path.rglob("variables.pt")))
    with pytest.raises(ConfigError, match="lacks the script's own variables"):
        train(network(), ROWS, nn.MSELoss(), checkpoint=checkpoint, steps=2 * STEPS)
    monkeypatch.setenv("ELASWAVE_SETTINGS", "--elasticity.may_lose='[\"*\"]'")
    assert len(train(network(), ROWS, nn.MSELoss(), checkpoint=checkpoint, steps=2 * STEPS)) == STEPS
