"""A worker's side of `elaswave doctor SCRIPT`: it measures its optimizers' steps.

The same code runs under stock torchrun. An update is the change of the weights from one call of `step()` to the next,
so it is seen however a framework shards or wraps them. What a framework tells is left to `observers`.

Importing this module must not import torch.
"""

import hashlib
import json
import os
import random
import resource
import sys
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

lazy import numpy
lazy from torch.optim.optimizer import register_optimizer_step_pre_hook

from elaswave.base.clock import SYSTEM
from elaswave.base.foreign_code import resolve
from elaswave.base.heap import live_instances
from elaswave.base.patches import Patch, in_use
from elaswave.base.releases import as_chosen
from elaswave.control.protocol.codec import from_json
from elaswave.integrations.trial import observers
from elaswave.integrations.trial.course import TrialPlan, TrialProgress
from elaswave.launch import write_sandbox
from elaswave.launch.worker.import_hooks import AfterImport
from elaswave.launch.worker.status import this_worker
lazy from elaswave.launch.worker.fingerprints import is_empty_step, local_shard, parameters_of

TRIAL_PROBE = Patch(
    name="trial-probe",
    reads=("gc:get_objects",),
    reason="In a trial of a script, the heap is searched once for samplers that shuffle: they excuse other updates.",
    tested="python",
    switch="Only with `elaswave doctor SCRIPT`.",
)

PLAN_VARIABLE = "ELASWAVE_TRIAL"
AGENT = ("-m", "torch.distributed.run")
SAMPLES_MAX = 1 << 20  # weights of one optimizer


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """What a trial has measured in one step of one optimizer in one process."""

    pid: int
    series: int  # tells the optimizers of a process apart
    step: int
    job_step: int  # the last one that is committed when the next update begins
    rate: float  # the largest of its groups
    update_squares: float
    elements: int
    weights_digest: str  # of those before the step; only in the first
    began_s: float  # monotonic
    seconds: float
    peak_bytes: int
    device: str
    is_elastic: bool
    world_size: int  # of torch's default process group; 1 without one, and in a job
    has_drawn: bool  # random numbers, or its order of samples
    seed: int
    untested_sources: Sequence[str] = ()  # of the frameworks that the script uses; only in the first step


def read_measurements(folder: Path) -> list[Measurement]:
    """Return what all processes of a trial run of `elaswave doctor SCRIPT` have measured in their optimizer steps."""
    return [Measurement(**fields) for fields in observers.read_lines(folder, "steps-*.jsonl")]


@dataclass(slots=True, kw_only=True)
class _Call:
    series: int
    step: int
    rate: float
    weights: Any
    generators: int
    began_s: float


class Probe:
    """A hook of all optimizers that writes a `Measurement` of each update."""

    def __init__(self, plan: TrialPlan, course: TrialProgress, torch: Any) -> None:
        """Set up the optimizer hook that measures each update in a trial run of a script."""
        self._course = course
        self._plan = plan
        self._torch = torch
        self._series_count = 0  # how many optimizers, or parts of one, were seen
        # By optimizer and first parameter: DeepSpeed calls one optimizer for each part of its parameters.
        self._last_calls = weakref.WeakKeyDictionary[Any, dict[int, _Call]]()

    def before_step(self, optimizer: Any, *_: object) -> None:
        """Record the optimizer's last update, stop if the trial ends here, and sample the weights for the next."""
        if self._torch.compiler.is_compiling() or write_sandbox.is_sandboxed():
            return
        parameters = [parameter for parameter in parameters_of(optimizer) if parameter.requires_grad]
        calls = self._last_calls.setdefault(optimizer, {})
        if not parameters or (not calls and is_empty_step(optimizer)):
            return
        shards = [*map(local_shard, parameters)]
        elements = sum(shard.numel() for shard in shards)
        stride = elements // SAMPLES_MAX | 1  # odd, so that it passes through the columns of a matrix
        weights = self._torch.cat([shard.reshape(-1)[::stride].cpu().double() for shard in shards])
        last = calls.get(id(parameters[0]))
        if last is None:
            self._series_count += 1
        else:
            self._record(last, weights, elements)
        self._course.before_update(last.step if last else 0)
        calls[id(parameters[0])] = _Call(
            series=last.series if last else self._series_count,
            step=last.step + 1 if last else 1,
            rate=max(float(group.get("lr") or 0) for group in optimizer.param_groups),
            weights=weights,
            generators=self._generators(),
            began_s=SYSTEM.monotonic(),
        )

    def _record(self, call: _Call, weights: Any, elements: int) -> None:
        """Append the measurement of one optimizer update to this process's file, for `elaswave doctor` to compare.

        `call` has the sampled weights before the update, and `weights` those after it, out of `elements` in all.
        """
        cuda = self._torch.cuda
        is_comparable = elements > 0 and weights.shape == call.weights.shape  # a failure changes shards
        distributed = self._torch.distributed
        has_group = this_worker.epoch < 0 and distributed.is_initialized()
        device_bytes = cuda.max_memory_allocated() if cuda.is_initialized() else 0
        measurement = Measurement(
            seconds=SYSTEM.monotonic() - call.began_s,
            began_s=call.began_s,
            pid=os.getpid(),
            series=call.series,
            step=call.step,
            job_step=this_worker.step,
            rate=call.rate,
            update_squares=float((weights - call.weights).square().mean()) * elements if is_comparable else 0.0,
            elements=elements if is_comparable else 0,
            weights_digest=hashlib.sha256(call.weights.numpy().tobytes()).hexdigest()[:16] if call.step == 1 else "",
            peak_bytes=device_bytes or resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10,
            device="GPU" if device_bytes else "host",
            is_elastic=this_worker.epoch >= 0,
            world_size=distributed.get_world_size() if has_group else 1,
            has_drawn=self._shuffles or self._generators() != call.generators,
            seed=self._torch.initial_seed(),
            untested_sources=_untested_sources_in_use() if call.step == 1 else (),
        )
        observers.append_line(self._plan.folder, "steps-*.jsonl", measurement)

    def _generators(self) -> int:
        """Return a hash of the states of the global random number generators."""
        torch = self._torch
        states = [torch.get_rng_state(), *([torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else [])]
        return hash((random.getstate(), str(numpy.random.get_state()), *(state.numpy().tobytes() for state in states)))

    @cached_property
    def _shuffles(self) -> bool:
        """Whether the script has a sampler that shuffles, which may explain updates that differ between two runs."""
        data = self._torch.utils.data
        random_samplers = data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler
        samplers = live_instances(data.Sampler)
        return any(isinstance(sampler, random_samplers) or getattr(sampler, "shuffle", False) for sampler in samplers)


def _untested_sources_in_use() -> list[str]:
    """List the framework methods that elaswave rewrites, whose installed source is not one that it was tested with.

    Only classes with live instances count: a trial says nothing about a framework that the script has only imported.
    """
    sources = []
    for patch in [patch for patch in in_use.values() if patch.untested_sources()]:
        owners = {kind for target in patch.rewrites for kind in resolve(as_chosen(target).rpartition(".")[0])}
        if any(live_instances(kind) for kind in owners if isinstance(kind, type)):
            sources += patch.untested_sources()
    return sources


def install(words: Sequence[str]) -> None:
    """Install the hooks that measure the script in a trial run of `elaswave doctor`; do nothing outside of one.

    Call this before the script's first line. `words` follow `python` in this process's command.
    """
    if PLAN_VARIABLE not in os.environ:
        return
    # torchrun's own process only needs the sandbox, which its workers inherit.
    if tuple(words[:2]) == AGENT:
        write_sandbox.enter_whole_job()
        return
    TRIAL_PROBE.check()
    write_sandbox.watch_safetensors()
    plan = from_json(TrialPlan, json.loads(os.environ[PLAN_VARIABLE]))
    course = TrialProgress(plan)
    observers.install(plan.folder)

    def add_hook(name: str) -> None:
        register_optimizer_step_pre_hook(Probe(plan, course, sys.modules[name]).before_step)

    AfterImport(["torch"], add_hook).begin()
