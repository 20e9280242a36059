"""Makes every collective and synchronizing call at a place. Calls are found by name, and arguments by signature."""

import dataclasses
import inspect
import os
import re
import time
from functools import partial
from pathlib import Path
from types import FunctionType, MethodType

import numpy
import torch
import torch.distributed as dist
import torch.distributed.nn.functional
import torchmetrics
from support.observer import watch
from support.observer.watch import reader, recorder

COLLECTIVE = re.compile(  # Accelerate's `gather_tensor_shape` sends megabytes of memory that it has not initialized
    r"gather(?!_tensor_shape)|reduce|broadcast|scatter|all_to_all|send(?!_to_device)|_trigger|pad_across|^new_.*group"
)
BARRIER = re.compile(r"barrier|wait_for_everyone|^save_checkpoint$|^save$")
FIRST = re.compile(r"_first$")
ROLE = re.compile(r"^on_.*process$|split_between")  # these come last, as they change what later calls return
SAVES = ("trainer.save_checkpoint", "fabric.save")  # these end with a barrier; other objects' saves have none
HOLD_S = 0.15  # so long a late rank waits for the other one to run past it
PATIENCE_S = 3.0
WITH_VARIANTS = ("before the training", "in a batch", "at a step's end")  # elsewhere calls have their usual arguments
ROOTS = ("src", "dst", "from_process")
TENSORS = ("tensor", "data", "input_data")


@dataclasses.dataclass
class Result:
    rank: int


def vector(kind=torch.float32):
    return (torch.arange(1, recorder.size + 1) * (1 + 2 * recorder.rank)).to(kind)


KINDS_OF_TENSORS = {
    "int64": lambda: vector(torch.int64) + recorder.rank,
    "bool": lambda: vector() > 2,
    "bfloat16": lambda: vector(torch.bfloat16),
    "scalar": lambda: vector()[0],
    "a number": lambda: 1.5 + recorder.rank,
    "a dict": lambda: {"a": vector(), "b": [vector() + 1]},
    "with gradient": lambda: vector().requires_grad_() * 1,
}
KINDS_OF_OBJECTS = {
    "a number": lambda: 1.5 + recorder.rank,
    "a tensor": vector,
    "containers": lambda: {1: (recorder.rank, None), "array": numpy.arange(2) + recorder.rank},
    "a dataclass": lambda: Result(recorder.rank),
}
OPTIONS = {
    "async_op": [True],
    "op": [dist.ReduceOp.MAX, dist.ReduceOp.MIN, dist.ReduceOp.AVG, dist.ReduceOp.PRODUCT],
    "reduce_op": ["sum", "max", None, dist.ReduceOp.SUM],
    "reduction": ["sum", "mean", "max", "none"],
    "scale": [2.0],
    "sync_grads": [True],
    "all": [False],
    "name": ["mine"],
    "local": [True, False],
    "use_gather_object": [True],
    "apply_padding": [True],
    "pad_first": [True],
    **{key: [1] for key in ROOTS},
}


def per_rank(make):
    return [make() + 10 * rank for rank in range(recorder.size)]


def arguments_for(name, parameters, options):
    """Return values for all parameters that a call needs, by their names."""
    rank = recorder.rank
    root = next((options[key] for key in ROOTS if key in options), 0)
    size = recorder.size
    zeros = partial(torch.zeros, size)
    thing = {"rank": rank}
    values = {
        **{key: torch.ones(1 + rank) if "pad_across" in name else vector() for key in TENSORS},
        **{key: vector() for key in ("input", "input_tensor")},
        **{key: per_rank(vector) for key in ("tensors", "input_list", "input_tensor_list")},
        **{key: per_rank(zeros) for key in ("tensor_list", "output_tensor_list")},
        **dict.fromkeys(ROOTS, root),
        "output": torch.zeros(1 if re.search("reduce_scatter_", name) else size),
        "output_tensor": torch.zeros(size * size),
        "output_tensor_lists": [per_rank(zeros) for _ in range(size)],
        "gather_list": per_rank(zeros) if rank == root else None,
        "scatter_list": per_rank(vector) if rank == root else None,
        "obj": thing,
        "object": [thing],
        "object_list": [None] * size if "gather" in name else [thing],
        "object_gather_list": [None] * size if rank == root else None,
        "scatter_object_output_list": [None],
        "scatter_object_input_list": [*range(1, size + 1)] if rank == root else None,
        "ranks_per_subgroup_list": [[0], [*range(1, size)]],
        "group_size": size,
        "decision": rank == 0,
        "inputs": [0, 1, 2, 3, 4],
        "function": lambda: "has run",
        "process_index": 1,
        "local_process_index": 1,
        "filepath": os.path.join(watch.FOLDER, "probe.ckpt"),
        "path": os.path.join(watch.FOLDER, "probe.ckpt"),
        "state": {"number": 1},
    }
    if "send" in name or "recv" in name:
        values |= {"dst": 1, "src": 0}
    return {key: values[key] for key in parameters if key in values} | options


def variants_of(label, name, parameters):
    """Yield a title, and a function that returns the arguments which differ from the usual ones."""
    yield "", dict
    for key in parameters:
        is_of_few = (key == "op" and name != "all_reduce") or (key in ROOTS and "send" in name)
        for value in () if is_of_few else OPTIONS.get(key, ()):
            yield f"{key}={value}", partial(dict, {key: value})
        has_tensor_kinds = label != "dist.nn" and (label != "dist" or name in ("all_reduce", "broadcast"))
        if key in TENSORS and has_tensor_kinds and "pad_across" not in name:
            for title, make in KINDS_OF_TENSORS.items():
                yield title, lambda key=key, make=make: {key: make()}
        if key in ("obj", "object"):
            for title, make in KINDS_OF_OBJECTS.items():
                if "gather" in name or title != "a dataclass":  # only the source would be refused
                    yield title, lambda key=key, make=make: {key: [make()] if key == "object" else make()}


def call(owner, label, name, make_options):
    """Return what a call returns, and what has become of its arguments."""
    if name == "set_trigger":
        return trigger(owner)
    if "send" in name and recorder.rank > 1:
        return {}
    if name == "batch_isend_irecv":
        tensor = vector()
        operation = dist.P2POp(dist.irecv if recorder.rank else dist.isend, tensor, 1 - recorder.rank)
        for work in dist.batch_isend_irecv([operation]):
            work.wait()
        return {"arguments": described(tensor)}
    function = getattr(owner, name.replace("send", "recv") if recorder.rank else name)
    given = arguments_for(name, inspect.signature(function).parameters, make_options())  # noqa: TID251
    leaf = next((given[key] for key in TENSORS if key in given), None)
    has_gradient = leaf is not None and (given.get("sync_grads") or label == "dist.nn") and torch.is_grad_enabled()
    if has_gradient:
        leaf.requires_grad_()
    result = function(**given)
    if isinstance(result, (dist.Work, torch._C.Future)):
        result.wait()
    elif isinstance(result, dist.ProcessGroup):
        dist.all_reduce(tensor := vector(), group=result)
        result = tensor
    elif hasattr(result, "__enter__"):
        with result as entered:
            result = entered
    elif ROLE.search(name):
        result = result()
    if name == "reduce" and given.get("dst", recorder.rank) != recorder.rank:
        return {}  # torch defines the result only for the destination
    outcome = {"result": described(result), "arguments": described(list(given.values()))}
    if has_gradient and "all_" in name:
        total = sum(part.sum() for part in result) * (1 + recorder.rank)
        outcome["gradient"] = described(torch.autograd.grad(total, leaf)[0]) if total.requires_grad else None
    return outcome


def trigger(accelerator):
    try:
        if recorder.rank == 1:
            accelerator.set_trigger()
    finally:
        is_set = accelerator.check_trigger()
    return {"result": is_set}


def metric(kind, **options):
    made = kind(**options)
    of_batch = made(vector())
    return {"result": described([of_batch, made.compute()])}


def described(value):
    if isinstance(value, torch.Tensor):
        return [str(value.dtype).removeprefix("torch.") + "+grad" * value.requires_grad, value.tolist()]
    if isinstance(value, list | tuple):
        return [described(item) for item in value]
    if isinstance(value, dict):
        return {repr(key): described(item) for key, item in value.items()}
    return repr(value) if isinstance(value, Result) else reader.plain(value)


def appears(path, within_s):
    end = time.monotonic() + within_s
    while not path.exists() and time.monotonic() < end:
        time.sleep(0.005)
    return path.exists()


def meet():
    reader.attempt(dist.all_reduce, torch.zeros(1))


def barrier(function, marks, late_rank):
    """The late rank holds back until the other one has passed the barrier, or has stood in it for a while."""
    entered, arrived, left = (Path(f"{marks}-{word}") for word in ("entered", "arrived", "left"))
    meet()
    if recorder.rank == late_rank:
        appears(entered, PATIENCE_S) and appears(left, HOLD_S)
        arrived.touch()
        function()
        return {}
    entered.touch()
    try:
        function()
        return {"waits": arrived.exists()}
    finally:
        left.touch()


def first(context, marks):
    """Rank 0 stays in the context until the other one is inside, too, or has stood before it for a while."""
    entered, inside, done = (Path(f"{marks}-{word}") for word in ("entered", "inside", "done"))
    meet()
    if recorder.rank:
        entered.touch()
    with context():
        if recorder.rank:
            has_waited = done.exists()
            inside.touch()
            return {"waits": has_waited}
        appears(entered, PATIENCE_S) and appears(inside, HOLD_S)
        done.touch()
    return {}


def cells(owners, place):
    """Yield the name of a call, the title of a variant, and a function that returns the outcome."""
    functions = [
        (owner, label, name)
        for label, owner in owners.items()
        for name in dir(owner)
        if not name.startswith("_")
        and any(kind.search(name) for kind in (COLLECTIVE, BARRIER, FIRST, ROLE))
        and isinstance(getattr(owner, name, None), FunctionType | MethodType)
    ]
    for pattern in (COLLECTIVE, BARRIER, FIRST, ROLE):
        for owner, label, name in (entry for entry in functions if pattern.search(entry[2])):
            full_name = f"{label}.{name}"
            if "save" in name and (full_name not in SAVES or "batch" in place or "backward" in place):
                continue
            if name.startswith("new_sub") and place not in WITH_VARIANTS:
                continue
            parameters = [*inspect.signature(getattr(owner, name)).parameters]  # noqa: TID251
            if full_name == "strategy.barrier" and "name" not in parameters:  # DDP's takes any arguments
                parameters.append("name")
            for title, options in variants_of(label, name, parameters):
                if title and place not in WITH_VARIANTS and not title.startswith("name="):
                    break
                marks = os.path.join("marks", f"{place} {full_name} {title}")
                if pattern is BARRIER:
                    function = partial(call, owner, label, name, options)
                    for late in (0, 1):
                        variant = f"{title} rank {late} is late".strip()
                        yield full_name, variant, partial(barrier, function, f"{marks} {late}", late)
                elif pattern is FIRST:
                    yield full_name, title, partial(first, partial(getattr(owner, name), **options()), marks)
                else:
                    yield full_name, title, partial(call, owner, label, name, options)
        if pattern is COLLECTIVE:
            for kind in (torchmetrics.SumMetric, torchmetrics.CatMetric):
                yield f"torchmetrics.{kind.__name__}", "", partial(metric, kind)
            yield "torchmetrics.SumMetric", "on step", partial(metric, torchmetrics.SumMetric, dist_sync_on_step=True)


def visit(place, owners, is_due=True):
    """Make all calls when the script first comes to a place. `owners`: the framework's objects and modules, by name."""
    if not watch.is_observed("calls") or not is_due or place in recorder.visited:
        return
    recorder.visited.add(place)
    for name, variant, function in cells({"dist": dist, "dist.nn": dist.nn.functional, **owners}, place):
        cell = place, name, variant
        if cell in recorder.skipped or (place, name) in recorder.skipped or (name,) in recorder.skipped:
            continue
        recorder.write(begins=cell)
        try:
            outcome = function()
        except Exception as error:
            error.__traceback__ = None  # as in `reader.attempt`
            outcome = {"raises": f"{type(error).__name__}: {str(error)[:200]}"}
        recorder.write(cell=cell, outcome=outcome)
    meet()
