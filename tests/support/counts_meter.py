"""Counts what the main thread of a worker does: rounds, messages, bytes, batches, new pages and Python calls.

It looks on as Python's profile function, so the code that it counts is the product's own.
"""

import json
import re
import resource
import sys
import traceback
from collections import Counter
from collections.abc import Collection
from importlib import _bootstrap
from pathlib import Path
from types import CodeType, FrameType

from elaswave.communicator import small_collectives
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.group import Group
from elaswave.communicator.inbox import Inbox, Outbox, PendingMessage, Receive
from elaswave.core.member import Member
from elaswave.core.recovery import recover
from elaswave.engines.pipeline.execution.executor import Executor
from elaswave.engines.pipeline.execution.layer_timer import LayerTimer
from elaswave.engines.pipeline.phases.rechecks import PipelineRechecks
from elaswave.engines.pipeline.shards.migration import Migration
from elaswave.faults.coordination import FaultRequests
from elaswave.integrations.deepspeed.training import Training
from elaswave.launch.worker.node_client import NodeClient
from elaswave.run.events import Recorder, StepPart
from elaswave.script.loop.steps.once import Once
from elaswave.script.loop.steps.step import Step
from elaswave.script.replay.newcomer import Newcomer
from elaswave.script.variables import objects

COUNTED_MODULES = re.compile(r"(elaswave(?!\.launch\.(write_sandbox|worker\.hidden_output))|torch)\b")
"""Calls in other packages depend on paths, variables and the processor; those of the write sandbox on the kernel."""


def _codes(*functions) -> frozenset[CodeType]:
    return frozenset(function.__code__ for function in functions)


NOTES = _codes(small_collectives.exchange_notes, small_collectives._receive_notes)
"""A long note continues as a message, and its length may depend on the digits of a measured time."""

UNCOUNTED = NOTES | _codes(
    # by what has arrived so far
    *(Communicator.wait, Communicator.poll, Communicator.edit, Communicator.await_links, Communicator.send_note),
    *(Inbox.post, Outbox.start, LayerTimer.note_message, Executor._work, NodeClient.wait_view),
    # by how far another thread is
    *(Migration.progress, Migration.await_shard, Recorder.emit),
    # by the clock
    *(FaultRequests.poll, Newcomer.keep_up),
    # by what is installed, and on which machine
    *(_bootstrap._find_and_load, objects._names_of_modules.__wrapped__, Training._build_engine),
)
"""The Python calls of these functions vary, and don't count. Their rounds, messages and bytes do."""

CHECKS = _codes(Step._compute_batches_of_others, Step._compute_for_determinism_check, PipelineRechecks._compute)
"""Their batches are computed only to be compared."""


def _touched_bytes() -> int:
    """Return the size of the pages that all threads have touched for the first time, or copied after a fork."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt * resource.getpagesize()


class Meter:
    """Writes a line for each window between `open` and `close`.

    Args:
        lost_steps: a failure interrupts them when all batches are computed, so any batch of theirs is recomputed.
    """

    def __init__(self, path: Path, lost_steps: Collection[int]) -> None:
        self._path = path
        self._lost_steps = lost_steps
        self.window = ""
        self._counts = Counter[str]()
        self._calls = Counter[CodeType]()
        self._uncounted: FrameType | None = None
        self._recovery: FrameType | None = None
        self._counters = {
            Group.next_tag.__code__: self._count_round,
            small_collectives.exchange_notes.__code__: self._count_notes,
            Communicator.send_note.__code__: self._count_single_note,
            Outbox.start.__code__: self._count_message,
            Group.wait.__code__: self._count_wait,
            Member.reach.__code__: self._count_batch,
            Once.begin_stand_in.__code__: self._count_stand_in,
            Recorder.emit.__code__: self._count_replay,
            recover.__code__: self._note_recovery,
        }

    def open(self, window: str) -> None:
        self.window = window
        self._counts["touched_bytes"] = -_touched_bytes()
        sys.setprofile(self._on_event)

    def close(self) -> None:
        sys.setprofile(None)
        self._counts["touched_bytes"] += _touched_bytes()
        by_function = Counter[str]()
        for code, calls in self._calls.items():
            by_function[f"{Path(code.co_filename).name}:{code.co_qualname}"] += calls
        counts = {**self._counts, "calls": by_function.total()}
        line = {"window": self.window, "counts": counts, "calls": dict(by_function.most_common())}
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")
        self.window = ""
        self._counts.clear()
        self._calls.clear()

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            code = frame.f_code
            if (count := self._counters.get(code)) is not None:
                count(frame)
            if self._uncounted is not None:
                return
            if code in UNCOUNTED:
                self._uncounted = frame
            elif COUNTED_MODULES.match(frame.f_globals.get("__name__", "")):
                self._calls[code] += 1
        elif event == "return":
            if frame is self._uncounted:
                self._uncounted = None
            elif frame is self._recovery:
                self._recovery = None

    @property
    def _is_in_note(self) -> bool:
        return self._uncounted is not None and self._uncounted.f_code in NOTES

    def _count_round(self, _: FrameType) -> None:
        self._counts["rounds"] += 1

    def _count_notes(self, frame: FrameType) -> None:
        receivers = len(frame.f_locals["receivers"])
        self._counts.update(messages=receivers, note_bytes=receivers * len(frame.f_locals["note"]))

    def _count_single_note(self, frame: FrameType) -> None:
        self._counts.update(messages=1, note_bytes=len(frame.f_locals["payload"]))

    def _count_message(self, frame: FrameType) -> None:
        if not self._is_in_note:
            self._counts.update(messages=1, bytes=len(frame.f_locals["buffer"]))

    def _count_wait(self, frame: FrameType) -> None:
        if self._recovery is not None and not self._is_in_note:
            handles = frame.f_locals["handles"]
            handles = [handles] if isinstance(handles, PendingMessage) else handles
            receives = [handle for handle in handles if isinstance(handle, Receive)]
            self._counts["blocking_bytes"] += sum(len(receive.buffer) for receive in receives)

    def _count_batch(self, frame: FrameType) -> None:
        if frame.f_locals["point"] is not StepPart.FORWARD:
            return
        if any(caller.f_code in CHECKS for caller, _ in traceback.walk_stack(frame)):
            self._counts["checking_batches"] += 1
        else:
            is_recomputed = frame.f_locals["self"].step + 1 in self._lost_steps
            self._counts["recomputed_batches" if is_recomputed else "batches"] += 1

    def _count_stand_in(self, _: FrameType) -> None:
        self._counts["replayed_batches"] += 1

    def _count_replay(self, frame: FrameType) -> None:
        self._counts["replayed_steps"] += frame.f_locals["fields"].get("replayed", 0)

    def _note_recovery(self, frame: FrameType) -> None:
        self._recovery = self._recovery or frame
