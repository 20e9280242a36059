"""A trace of spot capacity as a fault scenario, and what a job of fixed size would get done on it (pure).

The format is that of https://github.com/skypilot-org/spot-traces: `data` has the number of available machines at each
tick of `metadata.gap_seconds`.
"""

import json
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Annotated, NamedTuple

from pydantic import AliasPath, BaseModel, ConfigDict, Field, ValidationError
lazy import numpy as np  # every command reads scenarios, and few need it

from elaswave.base.encoding import read_text
from elaswave.config.section import Section
from elaswave.errors import ConfigError

TRACE_SUFFIX = ".json"
TRACE_BYTES_MAX = 64 << 20
FORMAT = 'a trace is {"metadata": {"gap_seconds": 300}, "data": [16, 16, 9, ...]}'


class TraceReplay(Section):
    """How real processes follow a trace of spot capacity. A scenario with this table has no faults besides."""

    model_config = ConfigDict(defer_build=True)

    file: str
    """The trace file; a relative path starts at the scenario's folder."""
    tick_s: float = Field(default=0.1, gt=0)
    """Seconds for a tick of the trace."""
    notice_s: float = Field(default=0.0, ge=0)
    """Seconds from SIGTERM to SIGKILL for a machine that is taken; 0: no notice."""
    seed: int = Field(default=0, ge=0)
    """Seed of the choice of machines."""


class Period(NamedTuple):
    """A number of ticks in which the same machines are available."""

    ticks: int
    machines: frozenset[int]


class Trace(BaseModel):
    model_config = ConfigDict(defer_build=True, frozen=True)

    gap_s: float = Field(gt=0, allow_inf_nan=False, validation_alias=AliasPath("metadata", "gap_seconds"))
    counts: list[Annotated[int, Field(ge=0)]] = Field(validation_alias="data")

    def periods(self, num_machines: int, seed: int) -> Iterator[Period]:
        """Yield the trace's periods, with its counts scaled so that the peak is `num_machines`, and rounded up.

        Which machines come and go is drawn at random.
        """
        random = np.random.default_rng(seed)
        peak = max(self.counts)
        available = frozenset[int]()
        for count, ticks in groupby(math.ceil(count * num_machines / peak) for count in self.counts):
            if count < len(available):
                available = frozenset(random.permutation(sorted(available))[:count].tolist())
            else:
                missing = sorted({*range(num_machines)} - available)
                available |= {*random.permutation(missing)[: count - len(available)].tolist()}
            yield Period(len([*ticks]), available)


def read_trace(path: Path, option: str) -> Trace:
    """Read and check a trace file. Raises ConfigError, which names the `option` that has given the path."""
    try:
        if path.stat().st_size > TRACE_BYTES_MAX:
            raise ValueError(f"it is larger than {TRACE_BYTES_MAX >> 20} MiB")
        trace = Trace.model_validate(json.loads(read_text(path)))
    except ValidationError as error:
        problem = error.errors()[0]
        place = ".".join(map(str, problem["loc"])) or "the file"
        raise ConfigError(option, str(path), f"{place}: {problem['msg']}; {FORMAT}") from error
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(option, str(path), f"cannot be read: {error}; {FORMAT}") from error
    if not any(trace.counts):
        raise ConfigError(option, str(path), "has no tick with a machine; use another trace")
    return trace


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedSizeJob:
    """What a job gets done that needs `size` machines, and restarts from its checkpoint; work is in machine-seconds."""

    size: int
    done_s: float
    lost_s: float
    stopped_s: float  # wall time without training
    restarts: int


def best_fixed_size(
    capacity: Sequence[tuple[float, int]], checkpoint_s: Callable[[int], float], restart_s: float, *, has_notice: bool
) -> FixedSizeJob:
    """Return the result of the fixed-size job that gets the most done with this capacity.

    In its favour, its own machines are always the last to be taken.

    Args:
        capacity: periods, each as its seconds and its number of machines.
        checkpoint_s: size -> seconds of training between two checkpoints.
        has_notice: the job saves its step before it is stopped.
    """
    sizes = {count for _, count in capacity} - {0}  # a size between two of these would run no more often
    jobs = (_fixed_size(capacity, size, checkpoint_s(size), restart_s, has_notice) for size in sorted(sizes))
    return max(jobs, key=lambda job: job.done_s)


def _fixed_size(
    capacity: Sequence[tuple[float, int]], size: int, checkpoint_s: float, restart_s: float, has_notice: bool
) -> FixedSizeJob:
    """Work out what a job gets done that trains only while `size` machines are there, and restarts each time.

    This is the baseline for an elastic job on the same trace. `best_fixed_size` describes the arguments.
    """
    trained_s = 0.0
    lost_s = 0.0
    restarts = 0
    stretches = [
        (has_enough, sum(seconds for seconds, _ in periods))
        for has_enough, periods in groupby(capacity, lambda period: period[1] >= size)
    ]
    for number, (has_enough, seconds) in enumerate(stretches, 1):
        running_s = max(0.0, seconds - restart_s) if has_enough else 0.0
        trained_s += running_s
        if has_enough and number < len(stretches):
            restarts += 1
            lost_s += 0.0 if has_notice else running_s % checkpoint_s
    return FixedSizeJob(
        size=size,
        done_s=size * (trained_s - lost_s),
        lost_s=size * lost_s,
        stopped_s=sum(seconds for seconds, _ in capacity) - trained_s,
        restarts=restarts,
    )
