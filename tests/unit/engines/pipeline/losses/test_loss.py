"""The sum of a loss divided by what is counted is what torch's mean gives; a mean of one's own is found out."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from elaswave.engines.pipeline.losses.loss import Loss, TargetCount, sum_and_count_of
from elaswave.errors import ConfigError


def draw(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(len(shape)))


CLASSES = torch.tensor([1, 0, -100, 2, 2, 0])
"""Of six samples, of which one does not count."""
LOGITS, WORDS = draw(6, 3), draw(2, 3, 4)
ROWS, SHARES = draw(6, 3) * 2, draw(6, 3).softmax(-1)
BITS, SIGNS = (draw(6, 3) > 0).float(), draw(6, 3).sign()
WEIGHT = torch.tensor([0.5, 2.0, 0.25])


@pytest.mark.parametrize(
    ("loss", "output", "targets"),
    [
        (nn.CrossEntropyLoss(), LOGITS, CLASSES),
        (nn.CrossEntropyLoss(ignore_index=0, weight=WEIGHT, label_smoothing=0.1), LOGITS, CLASSES.clamp(min=0)),
        (nn.CrossEntropyLoss(weight=WEIGHT), LOGITS, SHARES),
        (nn.CrossEntropyLoss(), WORDS, torch.tensor([[0, 1, 2, -100], [-100, -100, 1, 0]])),
        (nn.CrossEntropyLoss(), WORDS, WORDS.softmax(1)),
        (nn.NLLLoss(weight=WEIGHT), LOGITS.log_softmax(-1), CLASSES),
        (F.cross_entropy, LOGITS, CLASSES),
        (partial(F.cross_entropy, ignore_index=2, weight=WEIGHT), LOGITS, CLASSES.clamp(min=0)),
        (partial(F.nll_loss, size_average=True), LOGITS.log_softmax(-1), CLASSES),
        (nn.MSELoss(), LOGITS, ROWS),
        (F.mse_loss, LOGITS, ROWS[:1]),
        (nn.L1Loss(), LOGITS, ROWS),
        (nn.SmoothL1Loss(beta=0.5), LOGITS, ROWS),
        (partial(F.huber_loss, delta=0.5), LOGITS, ROWS),
        *((partial(loss, weight=SHARES), LOGITS, ROWS) for loss in (F.huber_loss, F.l1_loss, F.mse_loss)),
        (nn.BCELoss(weight=WEIGHT), LOGITS.sigmoid(), BITS),
        (nn.BCEWithLogitsLoss(pos_weight=WEIGHT), LOGITS, BITS),
        (nn.KLDivLoss(), LOGITS.log_softmax(-1), SHARES),
        (nn.KLDivLoss(reduction="batchmean"), LOGITS.log_softmax(-1), SHARES),
        (partial(F.gaussian_nll_loss, var=2.0), LOGITS, ROWS),
        (nn.PoissonNLLLoss(), LOGITS, ROWS.abs()),
        (nn.SoftMarginLoss(), LOGITS, SIGNS),
        (nn.HingeEmbeddingLoss(), LOGITS, SIGNS),
        (nn.MultiMarginLoss(weight=WEIGHT), LOGITS, CLASSES.clamp(min=0)),
        (nn.MultiLabelMarginLoss(), LOGITS, torch.tensor([[0, 2, -1]] * 6)),
        (nn.MultiLabelSoftMarginLoss(weight=WEIGHT), LOGITS, BITS),
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_loss_of_torch_is_counted_as_its_mean_counts(loss, output, targets):
    measure, known = sum_and_count_of(loss)
    total, count = measure(output, targets)
    assert known
    torch.testing.assert_close(total / count.weight, loss(output, targets), rtol=1e-6, atol=1e-7)
    if output.shape == targets.shape or not targets.is_floating_point():
        assert Loss(loss, 1).step_weight([targets]) == count.weight


def test_a_sum_of_torch_is_called_as_it_is():
    for loss in (nn.CrossEntropyLoss(reduction="sum"), partial(F.cross_entropy, reduction="sum")):
        total, count = sum_and_count_of(loss)[0](LOGITS, CLASSES)
        assert torch.equal(total, loss(LOGITS, CLASSES))
        assert count == TargetCount(5, 5.0)


def test_a_function_of_ones_own_counts_all_targets_but_those_of_minus_100_or_says_what_counts():
    measure, known = sum_and_count_of(lambda output, targets: output.sum())
    assert not known
    assert measure(LOGITS, CLASSES)[1] == TargetCount(5, 5.0)
    assert measure(LOGITS, torch.full((6,), -100.0))[1] == TargetCount(6, 6.0)
    assert measure(LOGITS, {"boxes": ROWS, "classes": CLASSES})[1] == TargetCount(23, 23.0)
    assert measure(LOGITS, torch.empty(6, 0))[1] == TargetCount(0, 0.0)
    told = sum_and_count_of(lambda output, targets: (output.sum(), (targets > 0).sum()))[0](LOGITS, CLASSES)
    assert told == (LOGITS.sum(), TargetCount(3, 3.0))


@pytest.mark.parametrize(
    ("loss", "why"),
    [
        (lambda output, targets: F.mse_loss(output, targets, reduction="none"), r"shape \(6, 3\); return the sum"),
        (lambda output, targets: output.sum().item(), "gives float; return the sum"),
        (lambda output, targets: (output.sum(), float("nan")), "nan as the count"),
    ],
)
def test_what_is_no_sum_is_refused(loss, why):
    with pytest.raises(ConfigError, match=why):
        Loss(loss, 18).part(LOGITS, ROWS)


def test_a_loss_whose_mean_has_no_count_is_refused_unless_it_sums():
    with pytest.raises(ConfigError, match=r"returns \(sum, count\)"):
        Loss(nn.CTCLoss(), 1)
    assert not sum_and_count_of(nn.CTCLoss(reduction="sum"))[1]


def test_a_sample_that_is_measured_alone_is_divided_by_what_counts_in_it():
    loss = Loss(partial(F.mse_loss, reduction="sum"), 4 * 18)
    loss.samples_per_step, loss.has_single_samples = 4, True
    part = loss.part(LOGITS[:2], ROWS[:2])
    torch.testing.assert_close(part, F.mse_loss(LOGITS[:2], ROWS[:2]) / 4)
    assert loss.to_nominal(part.item()) == pytest.approx(F.mse_loss(LOGITS[:2], ROWS[:2], reduction="sum").item() / 72)
