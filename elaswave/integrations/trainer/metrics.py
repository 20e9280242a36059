"""The numbers that TRL's trainers collect in each batch, as numbers of the whole step."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

from elaswave.integrations.launched import world
from elaswave.integrations.trainer import gathered
from elaswave.integrations.trainer.gathered import Numbers
from elaswave.script.loop.step import Step

TOKEN_COUNT = "_total_train_tokens"  # attribute in which TRL's trainers count
COUNTERS = ("_tokens", "_flos", "_items", "_num_tokens")  # what else a batch logs under a name like a metric's
NO_FORMULA = "_no formula:"  # logged before the name of a metric that is only averaged
AVERAGED = "{} is logged as its mean over batches; under torchrun it may be rank 0's value, or be combined otherwise"


def is_trl_trainer(trainer: Any) -> bool:
    return any(base.__module__.startswith("trl.") for base in type(trainer).__mro__)


def metric_lists(trainer: Any, mode: str = "train") -> dict[str, list[float]]:
    """Where TRL's trainers collect numbers until they log them; empty for others."""
    if not is_trl_trainer(trainer):
        return {}
    by_mode = getattr(trainer, "_metrics", {"train": getattr(trainer, "stats", {})})  # online DPO has `stats`
    return by_mode.get(mode, {})


def _is_metric(name: str) -> bool:
    return name.startswith("_") and name not in COUNTERS


def _varies(name: str, batches: Sequence[Numbers]) -> bool:
    return len({batch[name] for batch in batches if math.isfinite(batch.get(name, math.nan))}) > 1


class StepMetrics:
    """Numbers that TRL's trainers collect in each batch and log later; here they become those of the whole step."""

    def __init__(self, trainer: Any, step: Step, ranks: int) -> None:
        self._ranks = ranks
        self._combines = ranks > 1 and is_trl_trainer(trainer)
        self._trainer = trainer
        self._step = step
        self._lists = metric_lists(trainer)
        self._earlier_lists = dict(self._lists)
        self._tokens_before = getattr(trainer, TOKEN_COUNT, None)
        self._lists.clear()

    @contextmanager
    def for_batch(self) -> Iterator[None]:
        """In this context a batch gathers its own values from every rank."""
        with world.recording_gathers() if self._combines else nullcontext([]) as values:
            yield
        self._step.log(**gathered.summaries_of(values))
        self._lists.pop("num_tokens", None)
        means = {name: sum(values) / len(values) for name, values in self._lists.items() if values}
        self._step.log(**{f"_{name}": value for name, value in means.items()})
        self._lists.clear()
        if self._tokens_before is not None:
            self._step.log(_num_tokens=(getattr(self._trainer, TOKEN_COUNT) - self._tokens_before) // self._ranks)
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before)

    def by_rounds(self, batches: list[dict[str, float]]) -> list[dict[str, float]]:
        """Give each batch the metrics of its round."""
        if not self._combines:
            return batches
        revised = [{name: batch[name] for name in batch if not name.startswith(gathered.SUMMARY)} for batch in batches]
        for name in filter(_is_metric, batches[0]):
            if values := gathered.by_round(name, batches, self._ranks):
                for number, batch in enumerate(revised):
                    batch[name] = values[number // self._ranks]
            elif _varies(name, batches):
                revised[0][NO_FORMULA + name[1:]] = 1
        return revised

    def end_step(self) -> None:
        self._lists.update(self._earlier_lists)
        for name, value in self._step.means.items():
            if name.startswith(NO_FORMULA):
                world.tell(AVERAGED.format(name.removeprefix(NO_FORMULA)))
            elif _is_metric(name):
                self._lists.setdefault(name[1:], []).append(value)
        if self._tokens_before is not None:
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before + int(self._step.total("_num_tokens")))
        if self._lists or self._tokens_before is not None:
            seen = getattr(self._trainer, TOKEN_COUNT, 0) or self._trainer.state.num_input_tokens_seen
            self._lists["num_tokens"] = [seen]
