"""Tells whether a training loader that was made ahead of some of the script's code is still the right one."""

from contextlib import closing
from typing import Any

from torch.utils.data import DataLoader

from elaswave.integrations.interface.own_loaders import LoaderHook, has_stream
from elaswave.job import Job, loop_of
from elaswave.script.data.batches import Batches
from elaswave.script.data.order import length_of
from elaswave.script.variables.undo import Undo
from elaswave.script.variables.values import digest_of


class EarlyLoader:
    """Notes the script's variables, and the `sources` of a loader that its `hook` has just made."""

    def __init__(self, job: Job, hook: LoaderHook, **sources: Any) -> None:
        self._loop = loop = loop_of(job)
        self._hook = hook
        self._before = Undo(sources | loop.script.roots(), loop.script.kept_ids())

    def is_outdated(self) -> bool:
        """Return whether the hook makes another loader with the present variables than with the noted ones."""
        changes = [(part, before, part.read()) for part, before in self._before.changed_parts()]
        if not changes:
            return False
        if (batches := self._loop.data.batches).stream is None:  # a stream may not give its first batches twice
            batches.close()  # single samples that were read ahead may have changed
        for part, before, _ in changes:
            part.write(before)
        early = _identity_of(self._hook.for_job())
        for part, _, after in changes:
            part.write(after)
        return _identity_of(self._hook.for_job()) != early


def _identity_of(loader: Any) -> tuple[int | None, str]:
    """Return a loader's length, and a digest of its order and some samples; of a stream, that of its attributes."""
    if not isinstance(loader, DataLoader) or loader.batch_sampler is None or has_stream(loader):
        return length_of(loader), digest_of({"data": getattr(loader, "dataset", loader)})
    with closing(Batches(loader, 0, lambda _: iter(()), is_of_rank=True)) as batches:
        return length_of(loader), batches.identity()
