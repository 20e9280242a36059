"""The state of a Trainer that a new worker needs besides model and optimizer."""

import dataclasses
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from transformers.trainer_callback import ExportableState

from elaswave.integrations.trainer import state_text
from elaswave.integrations.trainer.metrics import TOKEN_COUNT, metric_lists
from elaswave.run.run_folder import current_run_folder
from elaswave.state.checkpoint.verified_reads import load_file
from elaswave.state.numerics.digests import digest_of_all, flat

PER_WORKER_FIELDS = ("is_local_process_zero", "is_world_process_zero", "stateful_callbacks")
"""Fields of the state that belong to one worker, or are created again."""
CHUNK_SIZE = 256  # entries of the log that are serialized together
OTHER_MODELS_FILE = "other_models.pt"  # in a checkpoint


def _first_sums(state: Any) -> dict[str, Any]:
    """Return the attributes from which a Trainer computes its means, as it sets them before its first step."""
    return {
        "_total_loss_scalar": 0.0,
        "_globalstep_last_logged": state.global_step,
        "_initial_global_step": state.global_step,
        "_initial_num_input_tokens_seen": state.num_input_tokens_seen,
    }


def other_modules(trainer: Any) -> dict[str, torch.nn.Module]:
    """Return a Trainer's modules that share no part with the trained model, by attribute name."""
    trained = {*trainer.model.modules()}
    modules = {name: value for name, value in vars(trainer).items() if isinstance(value, torch.nn.Module)}
    return {name: module for name, module in modules.items() if trained.isdisjoint(module.modules())}


class OtherModules:
    """A Trainer's further modules that the job doesn't keep itself. They may change: TRL updates reference models."""

    def __init__(self, trainer: Any, kept: Container[torch.nn.Module] = ()) -> None:
        self._modules = {name: module for name, module in other_modules(trainer).items() if module not in kept}
        self._first_digests = {name: _digest(module) for name, module in self._modules.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the modules that have changed; the others are as the script has created them."""
        changed = [name for name, module in self._modules.items() if _digest(module) != self._first_digests[name]]
        return {name: self._modules[name].state_dict() for name in changed}

    def load_state_dict(self, states: Mapping[str, Any]) -> None:
        for name, state in states.items():
            self._modules[name].load_state_dict(state)


def _digest(module: torch.nn.Module) -> int:
    state = module.state_dict()  # `get_extra_state` may add any value
    return digest_of_all({name: flat(value).float() for name, value in state.items() if torch.is_tensor(value)})


class LogChunks:
    """A Trainer's log, serialized as chunks of JSON.

    A sharded job takes the state in every step, so only the last chunk is serialized anew.
    """

    def __init__(self) -> None:
        self._log: list[Any] = []
        self._complete: list[str] = []

    def of(self, log: list[Any]) -> list[str]:
        """Return the log as JSON texts of up to `CHUNK_SIZE` entries each, reusing the texts of complete chunks."""
        if log is not self._log or len(log) < len(self._complete) * CHUNK_SIZE:
            self._log = log
            self._complete = []
        while len(log) > (start := len(self._complete) * CHUNK_SIZE) + CHUNK_SIZE:
            self._complete.append(state_text.dumps(log[start : start + CHUNK_SIZE], "log_history"))
        return [*self._complete, state_text.dumps(log[start:], "log_history")]


class Progress:
    """The position of a Trainer as an object with a state: counters, log, and callbacks that decide something.

    Args:
        sharded_models: the sharded models besides the trained one; None if the trained model isn't sharded.

    Attributes:
        is_at_start: whether a state from before `on_train_begin` was loaded, and no step has begun since.
        last_update: the gradient norm and the learning rate of the last step. A successor logs them, but has only
            replayed that step.
    """

    def __init__(self, trainer: Any, sharded_models: Container[torch.nn.Module] | None = None) -> None:
        """Set up the state, and clear what an earlier training has left in the Trainer."""
        self._trainer = trainer
        self._is_sharded = sharded_models is not None
        self._other_modules = OtherModules(trainer, sharded_models or ())
        self._log_chunks = LogChunks()
        self._pending_sums = dict[str, Any]()
        self._has_steps_begun = False
        self.is_at_start = False
        self.last_update: Sequence[Any] = None, None
        for name in (*_first_sums(trainer.state), "_tr_loss"):  # from an earlier training
            vars(trainer).pop(name, None)
        trainer.control.should_training_stop = False

    @property
    def is_newcomer(self) -> bool:
        """Whether this worker is joining a running training, and has not started its first epoch."""
        return "_tr_loss" in self._pending_sums

    def state_dict(self) -> dict[str, Any]:
        """Return the Trainer's state as text, as in its own checkpoints, and the states of its other models."""
        trainer = self._trainer
        names = {field.name for field in dataclasses.fields(trainer.state)} - {*PER_WORKER_FIELDS, "log_history"}
        fields = {name: getattr(trainer.state, name) for name in sorted(names)}
        counted = (*_first_sums(trainer.state), TOKEN_COUNT)
        sums = {name: getattr(trainer, name) for name in counted if hasattr(trainer, name)}
        if hasattr(trainer, "_tr_loss"):
            sums["_tr_loss"] = float(trainer._tr_loss)
        state = {"state": fields, "sums": sums, "flos": trainer.current_flos, "numbers": metric_lists(trainer)}
        state["callbacks"] = [callback.state() for callback in self._callbacks()]
        state["output"] = [str(current_run_folder()), trainer.args.output_dir]
        state["stops"] = trainer.control.should_training_stop and trainer.state.global_step < trainer.state.max_steps
        if not self._is_sharded:  # otherwise a successor repeats the step
            state["update"] = [None if value is None else float(value) for value in self.last_update]
        log = self._log_chunks.of(trainer.state.log_history)
        return {"trainer": state_text.dumps(state, "trainer"), "log": log, "others": self._other_modules.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Give the Trainer the counters, log, callbacks' states and other models of a `state_dict`.

        Before the first step, the sums for its mean losses wait for `resume`, as the Trainer resets them.
        """
        trainer = self._trainer
        saved_state = state_text.loads(state["trainer"])
        self._other_modules.load_state_dict(state.get("others", {}))
        trainer.state.log_history = [entry for chunk in state.get("log", ()) for entry in state_text.loads(chunk)]
        vars(trainer.state).update(saved_state["state"])  # older checkpoints have the log here
        for callback, saved in zip(self._callbacks(), saved_state["callbacks"], strict=True):
            for name, value in saved["attributes"].items():
                setattr(callback, name, value)
        self.last_update = saved_state.get("update", self.last_update)
        trainer.current_flos = saved_state["flos"]
        run, folder = saved_state.get("output", ("", ""))
        if current_run_folder() is not None and run == str(current_run_folder()) and Path(folder).is_dir():
            trainer.args.output_dir = folder  # a script may name it by the time at which its process starts
        metric_lists(trainer).clear()
        metric_lists(trainer).update(saved_state.get("numbers", {}))
        if self._is_sharded:  # only there does a worker get a state between the last step and the loop's end
            step = trainer.state.global_step
            trainer.control.should_training_stop = saved_state["stops"] or step >= trainer.state.max_steps
        self._pending_sums = saved_state["sums"]
        if self._has_steps_begun:
            # A state from before the first step has no `_tr_loss`, until a recovery has loaded it.
            is_at_start = self.is_at_start or not self.is_newcomer
            self._pending_sums = {"_tr_loss": 0.0} | _first_sums(trainer.state) | self._pending_sums
            self.resume()
            self.is_at_start = is_at_start

    def save_other_models(self, checkpoint: Path) -> None:
        """Save the Trainer's other models that have changed to a checkpoint, except sharded ones."""
        (checkpoint / OTHER_MODELS_FILE).unlink(missing_ok=True)
        if states := self._other_modules.state_dict():
            torch.save(states, checkpoint / OTHER_MODELS_FILE)

    def load_other_models(self, checkpoint: str | None) -> None:
        """Load the Trainer's other models, such as a reference model, if the checkpoint contains them."""
        if checkpoint is not None and (path := Path(checkpoint, OTHER_MODELS_FILE)).is_file():
            states = load_file(path)
            for name, module in other_modules(self._trainer).items():
                if name in states:
                    module.load_state_dict(states[name])

    def resume(self) -> None:
        """Give the Trainer the sums for its mean losses that a loaded state has left. Called when a step begins."""
        trainer = self._trainer
        sums = self._pending_sums
        self._pending_sums = {}
        self._has_steps_begun = True
        self.is_at_start = False
        for name, value in sums.items():
            setattr(trainer, name, torch.tensor(value, device=trainer.args.device) if name == "_tr_loss" else value)

    def _callbacks(self) -> list[Any]:
        """Return the callbacks that have a state to save, such as early stopping."""
        callbacks = self._trainer.callback_handler.callbacks
        return [callback for callback in callbacks if isinstance(callback, ExportableState)]
