"""The position of Lightning's Trainer, as a state that new workers get and that a repeated step begins with."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.utils._pytree import keystr, tree_flatten_with_path, tree_map

from elaswave.base.log import log
from elaswave.errors import ConfigError, WorkersDiffer
from elaswave.integrations.interface import catching_up, launched
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.lightning.hook_checks import hooks_of_script
from elaswave.job import Job
from elaswave.state.numerics.digests import digest_of_all, flat
from elaswave.state.states import storable

KEPT_BY_JOB = frozenset({"loops", "optimizer_states", "lr_schedulers"})  # parts of a checkpoint
WEIGHT_REFERENCE = "elaswave.kept"  # key of a dict that stands for a weight of the module, which is kept, too
COUNTS_BATCHES_KEY = "counts_batches"  # in a state; one without it has counted each step as one batch
SAVES_EACH_STEP = "{} also runs after each step, as a sharded job takes the state for its snapshot through it"
COUNTED_STEPS = (
    "the checkpoint is of a release in which Lightning took a step for one batch; from here on, as under torchrun, it "
    "divides each loss by accumulate_grad_batches, which may change the last digits, and its hooks, a scheduler's "
    "frequency and a fraction as val_check_interval count batches"
)


class Progress:
    """The position of a Trainer as an object with a state: its counters, and what checkpoints have of other objects.

    Attributes:
        is_running: whether the Trainer has asked for a step. Before that, it has no state to share.
        before_loading: called before a state is loaded.
        rewind: `AccumulationSlots.rewind`. The state may be saved after the Trainer's teardown, if an error has ended
            its `fit`.
    """

    def __init__(self, trainer: Any, *, is_sharded: bool = False) -> None:
        """Set up the state, and note whether the script has checkpoint hooks, which taking the state would call."""
        self._trainer = trainer
        self._monitors = trainer.strategy.by_ranks.monitors
        self._is_sharded = is_sharded  # sharded weights can't be recognized by their address, and no hook swaps them
        self.is_running = False
        self.before_loading: Callable[[], None] = lambda: None
        self.rewind: Callable[[dict[str, Any]], None] = lambda _: None
        self._pending_loop_state = dict[str, Any]()
        self._unsendable_parts = set[str]()
        self._loaded_state: dict[str, Any] = {"inside": False}
        save_hooks = hooks_of_script(trainer, "on_save_checkpoint")
        save_hooks += [
            hook for hook in hooks_of_script(trainer, "state_dict") if hook[0] is not trainer.lightning_module
        ]
        self._spares_hooks = bool(save_hooks and launched.unedited_script) and not is_sharded
        for owner, name in save_hooks[:1] if is_sharded else ():
            role.tell(SAVES_EACH_STEP.format(f"{type(owner).__name__}.{name}"))

    def state_dict(self) -> dict[str, Any]:
        if self._pending_loop_state or not self.is_running:
            return self._loaded_state  # a worker that has resumed passes it on, before its Trainer has those counters
        return self.counters() | {"checkpoint": self._reduced_checkpoint()}

    def counters(self) -> dict[str, Any]:
        """Return the state of the fit loop and of the monitors; `inside` marks it as that of a running Trainer."""
        loops = self._trainer.fit_loop.state_dict()
        loops.pop("state_dict", None)  # the loader's state; the job knows its position
        self.rewind(loops)
        return {"inside": True, "loops": loops, COUNTS_BATCHES_KEY: True} | self._monitors.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the epoch counters and callback states of another Trainer; the batch counters follow in `resume`."""
        self.before_loading()
        if not state["inside"]:
            return
        self._loaded_state = dict(state)
        self._monitors.load(state)
        self._pending_loop_state = dict(state["loops"])
        _clear_restart_flags(self._trainer.fit_loop)  # it may have loaded an older checkpoint
        epochs = self._trainer.fit_loop.epoch_progress
        done = self._pending_loop_state["epoch_progress"]["current"]["processed"]
        for counters in (epochs.total, epochs.current):
            counters.ready = counters.started = counters.processed = counters.completed = done
        if "checkpoint" in state:
            self._restore_checkpoint(state["checkpoint"])
        for callback, saved in zip(self._trainer.callbacks, state.get("callbacks", ()), strict=False):  # an older state
            if saved:
                callback.load_state_dict(saved)
        if self._is_sharded and self.is_running:  # a recovery may restore the state in the midst of a step
            self.resume()

    @world.barriers.skipped()
    def _reduced_checkpoint(self) -> dict[str, Any]:
        """Return a checkpoint of the Trainer without the parts that the job keeps itself.

        It includes what the hooks of callbacks, module and data module add.
        """
        checkpoint = self._trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        if self._is_sharded:
            del checkpoint["state_dict"]
        weights = {} if self._is_sharded else self._trainer.lightning_module.state_dict()
        names_by_memory = {
            _memory_identity(weight): name for name, weight in weights.items() if torch.is_tensor(weight)
        }

        def with_weight_reference(value: Any) -> Any:
            is_weight = (
                isinstance(value, torch.Tensor)
                and value.numel()
                and names_by_memory
                and _memory_identity(value) in names_by_memory
            )
            return {WEIGHT_REFERENCE: names_by_memory[_memory_identity(value)]} if is_weight else value

        parts = {
            name: tree_map(with_weight_reference, value)
            for name, value in checkpoint.items()
            if name not in KEPT_BY_JOB
        }
        return {name: value for name, value in parts.items() if self._can_send(name, value)}

    def _can_send(self, name: str, value: Any) -> bool:
        """Return whether new workers can get a part of a checkpoint; if not, they keep what their script has set."""
        if "hyper_parameters" in name or "hparams" in name or name in self._unsendable_parts:
            return False
        try:
            storable(value, f"checkpoint[{name!r}]")
        except ConfigError as error:
            self._unsendable_parts.add(name)
            if self._trainer.is_global_zero:
                log.warning(f"new workers keep their own value, as {error}")
        return name not in self._unsendable_parts

    @world.barriers.skipped()
    def _restore_checkpoint(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore module, data module and callbacks from `_reduced_checkpoint` of another Trainer, as from a file."""
        connector = self._trainer._checkpoint_connector
        weights = self._trainer.lightning_module.state_dict()
        with_weights = tree_map(
            lambda value: weights[value[WEIGHT_REFERENCE]].clone() if isinstance(value, dict) else value,
            dict(checkpoint),
            is_leaf=lambda value: isinstance(value, dict) and WEIGHT_REFERENCE in value,
        )
        connector._loaded_checkpoint = connector.dump_checkpoint(weights_only=False) | with_weights
        if self._is_sharded:
            self._trainer.lightning_module.on_load_checkpoint(connector._loaded_checkpoint)
        else:
            connector.restore_model()
        connector.restore_datamodule()
        connector.restore_callbacks()
        connector._loaded_checkpoint = {}

    def compare_weights(self, job: Job) -> None:
        """Check that all workers have the same weights in callbacks and hooks, such as averaged ones.

        An unedited script's own save hooks aren't called for that, as torchrun wouldn't call them here.
        """
        if self._spares_hooks:
            return
        leaves, _ = tree_flatten_with_path(self._reduced_checkpoint())
        weights = {keystr(path): leaf for path, leaf in leaves if isinstance(leaf, torch.Tensor) and leaf.numel() > 1}
        if not weights:
            return
        is_trained = not catching_up.is_catching_up(job)  # otherwise it takes part without comparing
        compared = weights.items() if is_trained else ()
        digests = {name: f"{digest_of_all({name: flat(weight.float())}):016x}" for name, weight in compared}
        for name, digest in (job.on_main(lambda: digests) or {}).items():
            if is_trained and digests.get(name) != digest:
                why = "change it only by values that are the same on all, not by single batches"
                raise WorkersDiffer("checkpoint", name, f"differs between workers: {why}")

    def reopen_last_epoch(self) -> None:
        """Mark the last epoch of a loaded, finished training as unfinished, as this Trainer is about to end it."""
        epochs = self._trainer.fit_loop.epoch_progress
        saved = self._pending_loop_state.get("epoch_progress", {}).get("current")
        if saved and saved["processed"] == saved["started"] == epochs.current.started:
            for counters in (epochs.total, epochs.current):
                counters.processed = counters.completed = counters.started - 1

    def resume(self) -> None:
        """Restore the counters within the epoch, once this Trainer asks for a step as the others did."""
        fit = self._trainer.fit_loop
        loops = self._pending_loop_state
        counts_batches = COUNTS_BATCHES_KEY in self._loaded_state
        self._pending_loop_state = {}
        self._loaded_state = {"inside": False}
        if loops:
            fit.load_state_dict(loops)
            _clear_restart_flags(fit)
        if loops and not counts_batches:
            convert_steps_to_batches(self._trainer)
        if loops and fit._data_fetcher is not None:  # the main worker's successor may take over after the training
            fit._data_fetcher.fetched = fit.epoch_loop.batch_progress.current.ready


def convert_steps_to_batches(trainer: Any) -> None:
    """Convert the counters that a Trainer has loaded from a state without `COUNTS_BATCHES_KEY`, and tell the user."""
    accumulate = trainer.accumulate_grad_batches
    if accumulate == 1:
        return
    progress = trainer.fit_loop.epoch_loop.batch_progress
    length = trainer.num_training_batches
    in_epoch = min(progress.current.ready * accumulate, length)
    epochs, steps = divmod(progress.total.ready - progress.current.ready, math.ceil(length / accumulate))
    progress.total.increment_by(epochs * length + steps * accumulate + in_epoch - progress.total.ready)
    progress.current.increment_by(in_epoch - progress.current.ready)
    role.tell(COUNTED_STEPS)


def _memory_identity(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tensors that view the same memory alike, to find weights in a checkpoint."""
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _clear_restart_flags(loop: Any) -> None:
    """Clear restart flags: the counters are exact, and a restart from a checkpoint would skip or repeat something."""
    loop._restarting = False
    loop._loaded_from_state_dict = False
    loop._resuming_from_checkpoint = False
    for part in vars(loop).values():
        if hasattr(part, "_resuming_from_checkpoint"):
            _clear_restart_flags(part)
