"""A rank's own variables: captured a few times in each step, so that its replacement can go on with them.

A library's plain object, such as a meter, counts like one of the script's own. So do the local variables of an
installed toolkit that runs the loop. For what isn't copied, the replacement keeps the result of its replay, and gets
what all survivors have in common.
"""

from collections.abc import Callable, Collection, Sequence

import torch

from elaswave.base.device_copies import finish_reads
from elaswave.script.variables.capture.outbox import Outbox
from elaswave.script.variables.capture.records import Capture, RankValues, values_of
from elaswave.script.variables.capture.restore import Restoration
from elaswave.script.variables.capture.value_files import is_in_file
from elaswave.script.variables.capture.watch import Watch, variables_among
from elaswave.script.variables.changes import within
from elaswave.script.variables.objects import Roots, resolve_lazy_imports


class OwnValues:
    """Captures the changes of this rank's variables, and restores a rank's variables in its replacement.

    Args:
        roots: modules and running functions; those of frameworks don't count.
        left_out: ids of the objects whose contents new workers get with the state.
        further_roots: objects of the script to which no variable leads.
    """

    def __init__(
        self,
        roots: Callable[[], Roots],
        left_out: Callable[[], Collection[int]],
        further_roots: Callable[[], Roots] = dict,
    ) -> None:
        """Prepare to capture changes of this rank's Python variables, so that its replacement can go on with them."""
        self._script_roots = roots
        self._further_roots = further_roots
        self._kept_ids = left_out
        self._outbox = Outbox()
        self._watch = Watch(unique=self._outbox.files.unique)

    @property
    def committed(self) -> RankValues:
        """The values of this rank as of the last commit."""
        return self._outbox.committed

    @property
    def too_large(self) -> set[str]:
        """The paths of the changed values that are too large to capture, and that a replacement gets from others.

        Values that each step binds anew don't count.
        """
        return {path for path in self.suspects() if not self.is_carried(path)}

    def suspects(self) -> list[str]:
        """Return the paths of the lasting values that captures leave out, and that may be this rank's own."""
        return [path for path, is_lasting in self._outbox.left_out.items() if is_lasting]

    def is_carried(self, path: str) -> bool:
        return path in self._outbox.files.unique

    def carry(self, paths: Sequence[str]) -> None:
        """Put the large values at these paths into files from now on, as they differ between the ranks."""
        self._outbox.files.add_unique(paths, self._watch.owners.values())

    def _roots(self) -> Roots:
        return variables_among(self._script_roots()) | {**self._further_roots()}

    def begin(self) -> None:
        """Prepare to track changes of this rank's script variables, which a replacement worker would need.

        Objects that new workers get with the training state are skipped. The first loop also records the initial
        values; what never changes after that is never sent.
        """
        self._watch.kept = self._kept_ids()
        if not self._watch.has_baseline:
            self._scan()
            self._scan()  # prepares the quick comparisons, which would else delay the first step

    def renew_baseline(self) -> None:
        """Keep the changes so far for the next capture, and let the next `begin` take another baseline."""
        self._scan()
        self._watch = Watch(unique=self._outbox.files.unique)

    def _scan(self, *, is_limited: bool = True) -> None:
        self._outbox.take(self._watch.scan(self._roots(), is_limited=is_limited))

    def compared_in_part(self) -> list[str]:
        """Return the paths of the containers and arrays in which a limited capture may miss a change."""
        return self._watch.compared_in_part()

    def arrays_compared_in_part(self) -> list[str]:
        """Return the paths of the arrays and the objects of libraries in which a limited capture may miss a change.

        For arrays, these are the changes that no tensor's version tells of.
        """
        return [*self._watch.arrays_compared_in_part(), *self.library_objects_compared_in_part()]

    def library_objects_compared_in_part(self) -> list[str]:
        """Return the paths of the objects of libraries in which a limited capture may miss a change."""
        return self._watch.library_objects_compared_in_part()

    def missed_changes(self) -> list[str]:
        """Compare everything, and return the captured values in which the limited scans have missed a change.

        A tensor on a device doesn't count: it is read in case it has changed, and only a later scan can tell.
        """
        self._scan()
        scan = self._watch.scan(self._roots(), is_limited=False)
        changed = [path for path, change in scan.changes.items() if change is not None and type(change.data) is bytes]
        self._outbox.take(scan)
        return within(changed, self.committed.paths)

    def capture(self, *, is_limited: bool = True) -> Capture:
        """Scan the variables, and return what has changed since the last commit. Never waits for a device.

        The result may be dropped, or encoded much later. See `Scan` for `is_limited`.
        """
        if self._watch.has_baseline:
            self._scan(is_limited=is_limited)
        return self._outbox.capture()

    def commit(self, capture: Capture) -> None:
        """Make a capture's changes part of the values that the other ranks are known to have of this rank.

        Call this once all ranks have got that capture, and none that was made after it.
        """
        self.committed.update(capture.on_host(), capture.left_out)
        self._outbox.confirm(capture)

    def drop_incomplete_modules(self, values: RankValues, of_survivor: RankValues) -> list[str]:
        """Remove from `values` the modules of libraries whose large weights no survivor has; return their paths."""
        shared = [*of_survivor.paths, *of_survivor.left_out]
        modules = self._watch.library_modules_around({*values.left_out})
        lost = tuple(module for module in modules if not any(path.startswith(module) for path in shared))
        values.records = {path: record for path, record in values.records.items() if not path.startswith(lost)}
        return [module.removesuffix(".") for module in lost]

    def restore(self, values: RankValues, device: torch.device, paths: Collection[str] | None = None) -> list[str]:
        """Set this process's variables to a rank's `values`, or only some `paths`; return those that couldn't be set.

        Without `paths`, the values become the committed ones, and captures that were made before are void.
        """
        self.begin()
        resolve_lazy_imports(values.paths if paths is None else paths, self._roots())
        self._scan(is_limited=False)
        failed = Restoration(self._roots(), self._watch, device).run(values, values.paths if paths is None else paths)
        self._scan(is_limited=False)
        if paths is None:
            self._continue_from(values.encode())
        self.carry([path for path, record in values.records.items() if is_in_file(record)])
        return failed

    def _continue_from(self, data: bytes) -> None:
        """Take a failed rank's encoded variables as those that the peers have; queue only what differs here."""
        capture = self._outbox.capture()
        finish_reads(capture.pending_reads())
        present = values_of(self.committed.encode(), capture.encode())
        self._outbox.confirm(capture)
        self.committed.apply(data)
        for path in present.differing(self.committed, present.paths):
            self._outbox.pending[path] = present.records[path].as_change()
        # Of several paths to an object, another may be the first here.
        fitting = self._watch.take_charge_of(self.committed.records)
        self._outbox.pending |= dict.fromkeys(self.committed.records.keys() - present.paths - fitting)
