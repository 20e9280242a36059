"""The state of a Trainer that a new worker needs besides model and optimizer."""

import dataclasses
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from transformers.trainer_callback import ExportableState, TrainerControl

from elaswave.integrations.trainer.metrics import TOKEN_COUNT, metric_lists
from elaswave.run.run_folder import current_run_folder
from elaswave.state.numerics.digests import digest_of_all, flat

PER_WORKER_FIELDS = ("is_local_process_zero", "is_world_process_zero", "stateful_callbacks")
"""Fields of the state that belong to one worker, or are created again."""
LOSS_SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen")
"""Attributes from which the Trainer computes mean losses."""


class OtherModules:
    """A Trainer's modules besides the trained one. They may change, too: TRL updates some reference models."""

    def __init__(self, trainer: Any) -> None:
        trained = trainer.model, trainer.model_wrapped
        modules = {name: value for name, value in vars(trainer).items() if isinstance(value, torch.nn.Module)}
        self._modules = {name: module for name, module in modules.items() if module not in trained}
        self._first_digests = {name: _digest(module) for name, module in self._modules.items()}

    def state_dict(self) -> dict[str, Any]:
        """States of the modules that have changed; the others are as the script has made them."""
        changed = [name for name, module in self._modules.items() if _digest(module) != self._first_digests[name]]
        return {name: self._modules[name].state_dict() for name in changed}

    def load_state_dict(self, states: Mapping[str, Any]) -> None:
        for name, state in states.items():
            self._modules[name].load_state_dict(state)


def _digest(module: torch.nn.Module) -> int:
    return digest_of_all({name: flat(tensor).float() for name, tensor in module.state_dict().items()})


class Progress:
    """Position of a Trainer as an object with a state: counters, log, and callbacks that decide something."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._other_modules = OtherModules(trainer)
        self._pending_sums = dict[str, Any]()
        for name in (*LOSS_SUMS, "_tr_loss"):  # from an earlier training
            vars(trainer).pop(name, None)

    @property
    def is_newcomer(self) -> bool:
        """Whether this worker is joining a running training, and has not started its first epoch."""
        return bool(self._pending_sums)

    def state_dict(self) -> dict[str, Any]:
        """The state as text, as in the Trainer's own checkpoints, and that of other models."""
        trainer = self._trainer
        fields = {
            name: value for name, value in dataclasses.asdict(trainer.state).items() if name not in PER_WORKER_FIELDS
        }
        sums = {name: getattr(trainer, name) for name in (*LOSS_SUMS, TOKEN_COUNT) if hasattr(trainer, name)}
        if hasattr(trainer, "_tr_loss"):
            sums["_tr_loss"] = float(trainer._tr_loss)
        state = {"state": fields, "sums": sums, "flos": trainer.current_flos, "numbers": metric_lists(trainer)}
        state["callbacks"] = [callback.state() for callback in self._callbacks()]
        state["output"] = [str(current_run_folder()), trainer.args.output_dir]
        return {"trainer": json.dumps(state), "others": self._other_modules.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state; the sums follow in `resume`, as the Trainer resets them in between."""
        saved_state = json.loads(state["trainer"])
        self._other_modules.load_state_dict(state.get("others", {}))
        for name, value in saved_state["state"].items():
            setattr(self._trainer.state, name, value)
        for callback, saved in zip(self._callbacks(), saved_state["callbacks"], strict=True):
            for name, value in saved["attributes"].items():
                setattr(callback, name, value)
        self._trainer.current_flos = saved_state["flos"]
        self._pending_sums = saved_state["sums"]
        run, folder = saved_state.get("output", ("", ""))
        if current_run_folder() is not None and run == str(current_run_folder()) and Path(folder).is_dir():
            self._trainer.args.output_dir = folder  # a script may name it by the time at which its process starts
        metric_lists(self._trainer).update(saved_state.get("numbers", {}))

    def resume(self) -> None:
        """Restore the sums, when the first epoch of this worker begins."""
        sums = self._pending_sums
        self._pending_sums = {}
        for name, value in sums.items():
            setattr(self._trainer, name, torch.tensor(value) if name == "_tr_loss" else value)

    def _callbacks(self) -> list[Any]:
        callbacks = self._trainer.callback_handler.callbacks
        with_state = [callback for callback in callbacks if isinstance(callback, ExportableState)]
        return [callback for callback in with_state if not isinstance(callback, TrainerControl)]
