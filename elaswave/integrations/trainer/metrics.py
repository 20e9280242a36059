"""The numbers that TRL's trainers collect in each batch, as numbers of the whole step."""

from collections.abc import Container
from typing import Any

from elaswave.script.loop.step import Step

TOKEN_COUNT = "_total_train_tokens"  # attribute in which TRL's trainers count
PER_TOKEN = ("entropy", "mean_token_accuracy")  # means over the tokens of all processes


def is_trl_trainer(trainer: Any) -> bool:
    return any(base.__module__.startswith("trl.") for base in type(trainer).__mro__)


def metric_lists(trainer: Any, mode: str = "train") -> dict[str, list[float]]:
    """Where TRL's trainers collect numbers until they log them; empty for others."""
    if not is_trl_trainer(trainer):
        return {}
    by_mode = getattr(trainer, "_metrics", {"train": getattr(trainer, "stats", {})})  # online DPO has `stats`
    return by_mode.get(mode, {})


class StepMetrics:
    """Numbers that TRL's trainers collect in each batch and log later; here they become those of the whole step."""

    def __init__(self, trainer: Any, step: Step) -> None:
        self._trainer = trainer
        self._step = step
        self._lists = metric_lists(trainer)
        self._earlier_lists = dict(self._lists)
        self._tokens_before = getattr(trainer, TOKEN_COUNT, None)
        self._lists.clear()

    def end_batch(self, *, ranks: int, share: float) -> None:
        """The batch has gathered its own values from `ranks` ranks; `share` is its weight in a mean over tokens."""
        self._lists.pop("num_tokens", None)
        means = {name: sum(values) / len(values) for name, values in self._lists.items() if values}
        self._step.log(**{f"_{name}": value * (share if name in PER_TOKEN else 1) for name, value in means.items()})
        self._lists.clear()
        if self._tokens_before is not None:
            self._step.log(_num_tokens=(getattr(self._trainer, TOKEN_COUNT) - self._tokens_before) // ranks)
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before)

    def end_step(self, other_names: Container[str]) -> None:
        """The step is complete. `other_names`: names of other numbers that were logged."""
        self._lists.update(self._earlier_lists)
        for name, value in self._step.means.items():
            if name.startswith("_") and name not in other_names:
                self._lists.setdefault(name[1:], []).append(value)
        if self._tokens_before is not None:
            setattr(self._trainer, TOKEN_COUNT, self._tokens_before + int(self._step.total("_num_tokens")))
        if self._lists:
            seen = getattr(self._trainer, TOKEN_COUNT, 0) or self._trainer.state.num_input_tokens_seen
            self._lists["num_tokens"] = [seen]
