"""The numbers that TRL's trainers collect in each batch, as numbers of the whole step."""

from typing import Any

from elaswave.script.loop.steps.step import Step

TOKEN_COUNT = "_total_train_tokens"  # attribute in which TRL's trainers count
# Logged with an underscore, as metrics are, but they are counts.
COUNTERS = ("_tokens", "_flos", "_items", "_num_tokens", "_training")


def is_trl_trainer(trainer: Any) -> bool:
    return any(base.__module__.startswith("trl.") for base in type(trainer).__mro__)


def metric_lists(trainer: Any, mode: str = "train") -> dict[str, list[float]]:
    """Return the lists in which a trainer of TRL collects numbers until it logs them; empty for other trainers."""
    return getattr(trainer, "_metrics", {}).get(mode, {}) if is_trl_trainer(trainer) else {}


def _is_metric(name: str) -> bool:
    return name.startswith("_") and name not in COUNTERS


class StepMetrics:
    """Collects the metrics of TRL's trainers over a step's batches, so that every worker ends up with rank 0's."""

    def __init__(self, trainer: Any, step: Step) -> None:
        """Set aside the metrics and the token count that the trainer has collected before this step."""
        self._trainer = trainer
        self._step = step
        self._lists = metric_lists(trainer)
        self._earlier_lists = dict(self._lists)
        self._tokens_before = getattr(trainer, TOKEN_COUNT, None)
        self._lists.clear()

    def begin_batch(self) -> None:
        """Forget what another batch has collected; a replacement has got that of a survivor's interrupted one."""
        self._lists.clear()
        if self._tokens_before is not None:
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before)

    def end_batch(self, *, is_of_rank_0: bool) -> None:
        """Take what the trainer has collected in a batch, and log it with the step if the batch is rank 0's."""
        self._lists.pop("num_tokens", None)
        numbers = {f"_{name}": sum(values) / len(values) for name, values in self._lists.items() if values}
        self._lists.clear()
        if self._tokens_before is not None:
            numbers["_num_tokens"] = getattr(self._trainer, TOKEN_COUNT) - self._tokens_before
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before)
        if is_of_rank_0:
            self._step.log(**numbers)

    def end_step(self) -> None:
        """Give the trainer its earlier numbers back, and add the step's means and its count of tokens."""
        self._lists.update(self._earlier_lists)
        for name, value in self._step.means.items():
            if _is_metric(name):
                self._lists.setdefault(name[1:], []).append(value)
        if self._tokens_before is not None:
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before + int(self._step.total("_num_tokens")))
        if self._lists or self._tokens_before is not None:
            seen = getattr(self._trainer, TOKEN_COUNT, 0) or self._trainer.state.num_input_tokens_seen
            self._lists["num_tokens"] = [seen]
