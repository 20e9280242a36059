"""An evaluation in rounds: the batches of each rank, the answers of its collectives, and what it leaves behind."""

from collections import defaultdict
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.lazy import Lazy
from torch.utils.data import DataLoader, DistributedSampler

from elaswave.errors import ConfigError
from elaswave.integrations.ranks.collectives import passes
from elaswave.integrations.trainer.attributes import mark_attributes

transformers, data_loader = Lazy("transformers"), Lazy("accelerate.data_loader")
elastic = Lazy("elaswave.integrations.transformers")
evaluation_data = Lazy("elaswave.integrations.trainer.evaluation_data")
RANKS = 3


def in_passes(compute):
    """The results of all ranks, and the number of passes."""
    knowledge = passes.KnownResults()
    for count in range(1, 10):
        attempts = [passes.SpeculativeBatch(rank, RANKS, knowledge) for rank in range(RANKS)]
        reports = [attempt.run(partial(compute, rank, attempt)) for rank, attempt in enumerate(attempts)]
        if (knowledge := passes.after_pass(reports)).is_final:
            return [report.result for report in reports], count
    raise AssertionError("no pass has counted")


def test_a_round_whose_guesses_are_right_takes_one_pass():
    assert in_passes(lambda rank, attempt: rank) == ([0, 1, 2], 1)
    assert in_passes(lambda rank, attempt: sum(attempt.gather("width", 7))) == ([21] * RANKS, 1)


def test_any_number_of_independent_collectives_takes_two_passes():
    def compute(rank, attempt):
        return [sum(attempt.gather("metric", rank * factor)) for factor in range(20)]

    assert in_passes(compute) == ([[3 * factor for factor in range(20)]] * RANKS, 2)


def test_collectives_that_depend_on_each_other_get_true_values():
    def compute(rank, attempt):
        width = max(attempt.gather("width", rank + 1))
        padded = torch.cat(attempt.gather("padded", torch.full((1, width), rank)))
        return attempt.gather("again", padded.sum().item() + rank)

    assert in_passes(compute) == ([[9, 10, 11]] * RANKS, 4)


def test_a_value_that_is_overwritten_after_its_collective_is_sent_as_it_was():
    def compute(rank, attempt):
        tensor = torch.tensor(rank)
        return tensor.copy_(sum(attempt.gather("all_reduce", tensor))).item()

    assert in_passes(compute)[0] == [3] * RANKS


def test_no_work_is_wasted_behind_a_collective_that_takes_no_guess():
    worked = []

    def compute(rank, attempt):
        with attempt.without_guesses():
            total = sum(attempt.gather("tokens", rank))
        worked.append(total)

    in_passes(compute)
    assert worked == [3] * RANKS


def test_only_an_error_with_true_values_is_raised():
    assert in_passes(lambda rank, attempt: 3 // sum(attempt.gather("count", rank)))[0] == [1] * RANKS
    with pytest.raises(ZeroDivisionError):
        in_passes(lambda rank, attempt: 3 // min(attempt.gather("count", rank)))


@pytest.mark.parametrize(
    "compute",
    [lambda rank, attempt: rank and attempt.gather("gather", 0), lambda rank, attempt: attempt.gather(f"of {rank}", 0)],
)
def test_a_collective_that_not_all_ranks_call_is_refused(compute):
    with pytest.raises(ConfigError, match="every rank must call it"):
        in_passes(compute)


def test_what_a_repeated_batch_has_counted_is_put_back():
    trainer = SimpleNamespace(count=1, rows=[1], metrics={"eval": defaultdict(list, loss=[1])}, total=torch.ones(()))
    undo = mark_attributes(trainer)
    trainer.count += 1
    trainer.total += 1
    trainer.rows.append(2)
    trainer.metrics["eval"]["loss"].append(2)
    trainer.metrics["eval"]["new"].append(2)
    trainer.new = 2
    undo()
    assert vars(trainer) == {"count": 1, "rows": [1], "metrics": {"eval": {"loss": [1]}}, "total": 1}


@pytest.mark.parametrize("rows", [1, 5, 6, 7, 16])
def test_a_stream_is_dealt_out_as_accelerate_deals_it_out(rows):
    rounds = [parts for parts, _ in evaluation_data.rounds_of_samples(range(rows), 2, RANKS, fills_batches=True)]
    for rank in range(RANKS):
        stock = data_loader.IterableDatasetShard(range(rows), 2, num_processes=RANKS, process_index=rank)
        assert [row for parts in rounds for row in parts[rank]] == [*iter(stock)]


def test_the_last_round_of_a_dispatched_stream_has_smaller_batches():
    rounds = [*evaluation_data.rounds_of_samples(range(13), 3, RANKS, fills_batches=False)]
    assert rounds[1:] == [([[9, 10], [11, 12], [0, 1]], 4)]


def test_a_loader_with_the_sampler_of_one_rank_gives_each_rank_its_own():
    loader = DataLoader(range(5), 2, sampler=DistributedSampler(range(5), RANKS, 1, shuffle=False))
    assert evaluation_data.indices_by_rank(loader, RANKS, is_prepared=False) == [[[0, 3]], [[1, 4]], [[2, 0]]]


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": 0 * super().forward(x).sum() + labels.mean()}


@pytest.mark.parametrize("is_assigned", [False, True])
def test_every_evaluation_uses_the_same_prediction_step(is_assigned, tmp_path):
    rows = [{"x": torch.ones(1), "labels": torch.ones(1)}] * 4
    options = {"eval_strategy": "steps", "eval_steps": 1, "max_steps": 2, "save_strategy": "no"}
    arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, disable_tqdm=True, **options)
    trainer = elastic.Trainer(Model(1, 1), arguments, train_dataset=rows, eval_dataset=rows)
    if is_assigned:
        trainer.prediction_step = lambda *_, **__: (torch.tensor(-1.0), None, None)
    trainer.train()
    assert [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row] == [1 - 2 * is_assigned] * 2
    assert ("prediction_step" in vars(trainer)) == is_assigned
