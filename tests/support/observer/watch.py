"""What all observers share: their data, their model, and the notes of hooks with the state that is seen there."""

import copy
import inspect
import os
import pickle
import re
import sys
import warnings
from collections.abc import Mapping

import torch

sys.path.append(os.path.abspath("site-packages"))  # see `job.py`

import library_reader
import recorder
from support.observer import reader
from support.replaced import await_members

PART, *OPTIONS = sys.argv[1:]  # "state" or "calls", and for instance "fsdp"
CALLS_WITH_STATE = (1, 2, 3, 4, 8, 9)  # of each hook: two steps, and the change of epochs. All calls are noted.
COPIED_AT = re.compile(r"the training|epoch.s end|epoch_end|a batch.s end")  # hooks at which objects are copied
PARTS_OF_LOADER = ("dataset", "sampler", "batch_sampler", "collate_fn")
TOKENS = 64
FIRST_OF_EVALUATION = 48  # the number of its first sample; three ranks train on those below
FOLDER = os.path.abspath("output")


class Scene:
    """An observer sets these functions."""

    roots = dict  # returns the framework's objects, by name
    model = type(None)  # returns the model
    progress = int  # returns how far the training is, by which the notes of two runs are paired
    is_past_first_epoch = bool  # returns whether the steps of that epoch are done


def start():
    """Begin to record, and return the world size."""
    warnings.simplefilter("ignore")
    recorder.start()
    if "fsdp" in OPTIONS and "stock" in OPTIONS:
        _shard_on_cpus()
    return recorder.size


def is_observed(part):
    """Return whether to record this part here. After a kill, only the replacement's own epoch can be compared."""
    return part == PART and ("kill" not in OPTIONS or Scene.is_past_first_epoch())


def await_replacement():
    """Hold the survivor of a Trainer or of Lightning, which would otherwise finish the training alone."""
    if "kill" in OPTIONS and "stock" not in OPTIONS:
        await_members(sys.modules["elaswave.integrations.interface.launched"].role.job, recorder.size)


def finish():
    recorder.write(finished=True)


def _shard_on_cpus():
    """Accelerate shards only on GPUs, so tell it that these are some."""
    import accelerate

    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    barrier = torch.distributed.barrier
    torch.distributed.barrier = lambda *arguments, device_ids=None, **more: barrier(*arguments, **more)
    torch.distributed.barrier.__wrapped__ = barrier


def note(hook, values=None, *, batch=None, has_state=True, is_loading=False):
    """Record that a hook is called with these values, and what the script and a library see there."""
    if recorder.is_reading or not is_observed("state"):
        return
    recorder.is_reading = True
    try:
        record = {"hook": hook, "samples": samples_in([batch, values]), "is_loading": is_loading}
        record["progress"] = None if is_loading else reader.attempt(Scene.progress)
        record["values"] = {name: reader.plain(value) for name, value in (values or {}).items()}
        if not recorder.plan:  # only the stock run needs it, and batches that count are checked for carried state
            recorder.counts[hook] += 1
        title = f"{hook} {record['progress']} {record['samples']}"
        if has_state and (title in recorder.with_state if recorder.plan else recorder.counts[hook] in CALLS_WITH_STATE):
            scene = Scene.roots(), Scene.model(), "the training" in hook or "train_epoch_end" in hook
            state, of_library = reader.read(*scene), library_reader.read(*scene)
            state |= {f"library:{key}": value for key, value in of_library.items() if value != state.get(key, value)}
            record["state"] = state | (_copies(Scene.roots()) if COPIED_AT.search(hook) else {})
        recorder.write(**record)
    finally:
        recorder.is_reading = False


def _copies(things):
    """Return whether each of the framework's objects, and each part of its loaders, can be pickled and copied."""
    for name in [name for name in things if name.endswith("loader")]:
        things |= {f"{name}.{part}": getattr(things[name], part, None) for part in PARTS_OF_LOADER}
    ways = pickled, copy.deepcopy
    return {f"{way.__name__}({name})": _outcome(way, thing) for name, thing in things.items() for way in ways}


def pickled(thing):
    return pickle.loads(pickle.dumps(thing))


def _outcome(way, thing):
    """Where the framework's own object raises, nothing is compared."""
    made = reader.attempt(way, thing)
    return made if isinstance(made, str) and made.startswith("<raises") else "works"


def samples_in(value, depth=0):
    """Return the numbers of the samples in the batches that a value has."""
    if isinstance(value, Mapping) and isinstance(value.get("input_ids"), torch.Tensor):
        return value["input_ids"][..., 0].flatten().tolist()
    if depth < 3 and isinstance(value, Mapping | list | tuple):
        items = value.values() if isinstance(value, Mapping) else value
        return [number for item in items for number in samples_in(item, depth + 1)]
    return []


def watched(base, label, packages, *, left_out=()):
    """Return a subclass that notes each call of every method that these packages define for the class."""
    if PART != "state":
        return base
    kind = type(base.__name__, (base,), {"__module__": base.__module__})
    setattr(sys.modules[base.__module__], base.__name__, kind)  # where pickle looks for it
    for owner in reversed(base.__mro__):
        for name, function in vars(owner).items() if owner.__module__.startswith(packages) else ():
            is_abstract = getattr(function, "__isabstractmethod__", False) and name not in vars(base)
            if inspect.isfunction(function) and not (name.startswith("__") or name in left_out or is_abstract):
                own = vars(base).get(name, function)
                is_public = not name.startswith("_")
                setattr(kind, name, _noting(kind, name, f"{label}.{name}", own, is_public))
    return kind


def _noting(kind, name, hook, function, has_state):
    signature = inspect.signature(function)  # noqa: TID251

    def method(self, *arguments, **more):
        try:
            values = dict(signature.bind(self, *arguments, **more).arguments)
        except TypeError:
            values = {"arguments": arguments, **more}
        values.pop("self", None)
        note(hook, values, has_state=has_state)
        result = getattr(super(kind, self), name)(*arguments, **more)
        if result is not None:
            note(f"{hook} returns", {"result": result}, batch=values, has_state=False)
        return result

    method.__name__ = name
    method.__signature__ = signature  # with `__wrapped__`, Lightning would not take it for overridden
    return method


class Data(torch.utils.data.Dataset):
    """The first token of a sample is its number."""

    def __init__(self, name, first, count):
        self.name, self.first, self.count = name, first, count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        number = self.first + index
        tokens = (number + torch.arange(4) * (1 + number % 5)) % TOKENS
        sample = {"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(4) < 1 + number % 2, -100)}
        note(f"{self.name}.__getitem__", batch=sample, has_state=False, is_loading=True)
        return sample

    def set_epoch(self, epoch):
        note(f"{self.name}.set_epoch", {"epoch": epoch}, has_state=False, is_loading=True)


def collate(samples):
    batch = torch.utils.data.default_collate(samples)
    is_of_training = batch["input_ids"][0, 0] < FIRST_OF_EVALUATION
    note("collate" if is_of_training else "collate for evaluation", batch=batch, is_loading=True)
    return batch


def loaders(batch_size=2):
    return [torch.utils.data.DataLoader(data, batch_size, collate_fn=collate) for data in data_sets(batch_size)]


def data_sets(batch_size):
    """Each rank has 8 training batches, and 2 of the evaluation."""
    per_round = recorder.size * batch_size
    return Data("train_data", 0, 8 * per_round), Data("eval_data", FIRST_OF_EVALUATION, 2 * per_round)


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.head = torch.nn.Embedding(TOKENS, 4), torch.nn.Linear(4, TOKENS)

    def forward(self, input_ids, labels):
        note("model.forward", batch={"input_ids": input_ids})
        logits = self.head(self.embed(input_ids).tanh())
        note_gradient(logits, input_ids)
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


def note_gradient(tensor, input_ids):
    def hook(gradient):
        note("backward hook", {"norm": float(gradient.norm())}, batch={"input_ids": input_ids}, has_state=False)

    if tensor.requires_grad and PART == "state":
        tensor.register_hook(hook)


class SGD(torch.optim.SGD):
    def step(self, closure=None):
        note("optimizer.step")
        return super().step(closure)

    def zero_grad(self, set_to_none=True):
        note("optimizer.zero_grad", has_state=False)
        super().zero_grad(set_to_none)


def optimizer_and_scheduler(model):
    optimizer = SGD(model.parameters(), lr=0.2, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.9)
