"""A job trains on the mean over all targets of a step that count, as plain torch does on the same batch."""

from functools import partial

import pytest
import torch
from support.events import Memory
from support.optimizing import run_attempts
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils.rnn import pad_sequence

from elaswave.config import Config
from elaswave.continual.ewc import ElasticSGD
from elaswave.job import connect_job
from elaswave.run.events import Kind, Recorder

STEPS, BATCH, WORDS = 5, 8, 6
LENGTHS = (1, 9, 0, 3, 12, 2, 5, 0, 4, 1, 7)


class Sentences:
    """Of any length, some without a word to learn; a batch is padded with what does not count."""

    in_order = True

    def __len__(self):
        return 1000

    def sample(self, index):
        size = 0 if index // BATCH == 2 else LENGTHS[index % len(LENGTHS)]  # nothing counts in the third step
        return torch.randint(0, WORDS, (size + 1,), generator=torch.Generator().manual_seed(index))

    def batch(self, ids):
        pad = partial(pad_sequence, batch_first=True)
        found = [self.sample(index) for index in ids]
        inputs = pad([torch.cat([x, torch.zeros(1, dtype=torch.long)]) for x in found])
        return inputs, pad([torch.cat([x[1:], torch.full((2,), -100)]) for x in found], padding_value=-100)

    def identity(self):
        return "sentences"


def own(output, targets):
    return cross_entropy(output.flatten(0, 1), targets.flatten(), reduction="sum")


def telling(output, targets):
    return own(output, targets), (targets != -100).sum()


class Last(nn.Linear):
    """Classes come second, as torch's loss wants them."""

    def forward(self, x):
        return super().forward(x).transpose(1, 2)


def modules(last=nn.Linear):
    torch.manual_seed(3)
    return nn.Sequential(nn.Embedding(WORDS, 8), nn.Linear(8, 8), nn.Tanh(), last(8, WORDS))


def train(net, loss, *, clip=0.0, data=None, make=partial(torch.optim.SGD, lr=0.5), micro_batch_size=2):
    """Events of all steps; the modules have the weights of the last one."""
    sizes = {"steps": STEPS, "train_batch_size": BATCH, "micro_batch_size": micro_batch_size, "clip_norm": clip}
    config = Config.model_validate({"training": sizes, "optimizer": {"warmup_steps": 0, "schedule": "constant"}})
    sink = Memory()
    with connect_job(config, recorder=Recorder((sink,))) as job:
        model = job.pipeline(net, data or Sentences(), loss=loss)
        optimizer = job.shard(make, model)
        run_attempts(job, model, optimizer)
        model.hand_back()
    return [event for event in sink.events if event["kind"] == Kind.STEP_COMMITTED]


def in_plain_torch(net, mean, clip):
    """Loss, norm and number of targets of all steps."""
    optimizer, told = torch.optim.SGD(net.parameters(), lr=0.5), []
    for step in range(STEPS):
        inputs, targets = Sentences().batch(range(step * BATCH, (step + 1) * BATCH))
        counted = int((targets != -100).sum())
        optimizer.zero_grad()
        loss = mean(net(inputs), targets) if counted else 0.0 * sum(p.sum() for p in net.parameters())
        loss.backward()
        norm = nn.utils.clip_grad_norm_(net.parameters(), clip or float("inf"))
        optimizer.step()
        told.append((loss.item(), norm.item(), counted))
    return told


@pytest.mark.parametrize("clip", [0.0, 0.2])
@pytest.mark.parametrize(
    ("loss", "last"), [(nn.CrossEntropyLoss(), Last), (cross_entropy, Last), (own, nn.Linear), (telling, nn.Linear)]
)
def test_losses_norms_and_weights_are_those_of_torchs_mean(loss, last, clip):
    ours, theirs = modules(last), modules(last)
    steps = train(ours, loss, clip=clip)
    wanted = in_plain_torch(theirs, cross_entropy if last is Last else lambda x, y: own(x, y) / (y != -100).sum(), clip)
    assert [event["tokens"] for event in steps] == [counted for *_, counted in wanted]
    for event, (value, norm, _) in zip(steps, wanted, strict=True):
        assert (event["loss"], event["norm"]) == pytest.approx((value, norm), rel=2e-6, abs=1e-7)
    for one, other in zip(ours.parameters(), theirs.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-6, atol=1e-6)
    assert wanted[2][2] == 0, "a step in which nothing counts belongs to the trial"


def test_squares_of_single_samples_are_of_the_mean_over_their_own_targets():
    class Numbers(Sentences):
        def batch(self, ids):
            size = 1 + ids[0] % 3
            return torch.ones(1, size, 1), torch.full((1, size, 1), float(ids[0] % 5))

    line = nn.Linear(1, 1)
    nn.init.zeros_(line.weight), nn.init.zeros_(line.bias)
    seen = []

    class Seen(ElasticSGD):
        def update(self, weight, gradient, state, group, step):
            if len(gradient) == 1:
                seen.append(gradient.item())
            super().update(weight, gradient, state, group, step)

    make = partial(Seen, lr=0.0, per_sample=True, task_ends=(STEPS,), fisher_steps=STEPS)
    steps = train([line], mse_loss, make=make, data=Numbers(), micro_batch_size=1)
    squares = [(2.0 * (index % 5)) ** 2 for index in range(BATCH)]
    assert pytest.approx(sum(squares) / BATCH) in seen
    sizes = [1 + index % 3 for index in range(BATCH)]
    mean = sum(size * (index % 5) ** 2 for index, size in enumerate(sizes)) / sum(sizes)
    assert steps[0]["loss"] == pytest.approx(mean)
    assert steps[0]["tokens"] == sum(sizes)
