"""Tries a job's folders before its first step: whether each node can write there, and sees the files of the others.

What only may cost a checkpoint is a warning, and delays no step.

Each node writes, renames, links, overwrites and deletes a small file. Storage that doesn't answer within 20 s isn't
judged.
"""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from elaswave.base.clock import Deadline
from elaswave.base.grouping import grouped
from elaswave.base.log import worker_log
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.core.checkpoints import Checkpoints
from elaswave.core.member_core import MemberCore
from elaswave.errors import ConfigError
from elaswave.launch.worker import sandbox_hooks
from elaswave.state.checkpoint import folders, remote, storage
from elaswave.state.checkpoint.storage import Abilities

ANSWER_S = 20.0  # storage that is slower isn't judged
SEEN_S = 40.0  # for a small file to reach the next node


class TrialFolder(NamedTuple):
    """A folder that is tried before the first step.

    Attributes:
        setting: the setting that names the folder, for messages.
        is_needed: the workers that have a part of the state can't save it without this folder.
        marks: where a node leaves a file for the next one; None if the nodes needn't share the folder.
    """

    path: Path
    setting: str
    is_needed: bool = False
    marks: Path | None = None


class Finding(NamedTuple):
    """What one node has found out about one folder.

    Attributes:
        is_needed: this node can't save its part of the state without the folder.
        mark: the file that it has left for the next node; empty for none.
    """

    node: str
    host: str
    folder: str
    setting: str
    is_needed: bool
    mark: str
    abilities: Abilities


class Verdict(NamedTuple):
    setting: str
    folder: str
    text: str
    is_refusal: bool


def judge(findings: Sequence[Finding]) -> Iterator[Verdict]:
    """Yield the worst problem of each folder, from the nodes' tests of writing, renaming and deleting there.

    A verdict's last field says whether the job is refused, or only warned.
    """
    for folder, folder_findings in grouped((finding.folder, finding) for finding in findings).items():
        setting = folder_findings[0].setting
        of_writers = [finding for finding in folder_findings if finding.is_needed]
        if unable := next((finding for finding in (*of_writers, *folder_findings) if finding.abilities.problem), None):
            text = f"{unable.host} can't write there ({unable.abilities.problem})"
            yield Verdict(setting, folder, f"{text}; name a folder that every node may write to", unable.is_needed)
        elif len(hosts := {finding.abilities.renames: finding.host for finding in of_writers}) > 1:
            text = f"{hosts[True]} can rename folders there, and {hosts[False]} can't; mount it alike on all nodes"
            yield Verdict(setting, folder, text, True)
        elif unable := next((finding for finding in folder_findings if not finding.abilities.deletes), None):
            yield Verdict(setting, folder, f"{unable.host} can't delete files there, so old ones will stay", False)


def marks_to_see(node: str, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings of the previous node in a ring, whose marker files this node must see.

    If each node shares a folder with the one before it, all do.
    """
    marked = [finding for finding in findings if finding.mark]
    ring = [*dict.fromkeys(finding.node for finding in marked)]
    if node not in ring or len(ring) == 1:
        return []
    return [finding for finding in marked if finding.node == ring[ring.index(node) - 1]]


class FolderTrial:
    """One worker's part in trying the folders of one training."""

    def __init__(self, member: MemberCore, checkpoints: Checkpoints) -> None:
        """Prepare the startup check that each node can write to the job's folders and see others' files."""
        self._member = member
        self._checkpoints = checkpoints
        self._folders: dict[Path, TrialFolder] = {}
        self._marks: list[Path] = []
        self._closing = threading.Event()
        self._watcher: threading.Thread | None = None

    def add(self, folder: TrialFolder) -> None:
        """Add a folder to be tried. Call this before the first step."""
        self._folders[folder.path] = folder

    def run(self, group: Group | None, *, writes: bool) -> None:
        """Check that each node can write to the folders, and sees the files of the others.

        Collective; a ConfigError is raised on all members. `writes` says that this worker has a part of the state to
        save.
        """
        node = self._member.client.node_id
        own_index = 0 if group is None else group.rank
        nodes, do_write = zip(*_gather(group, [node, writes]), strict=True)
        is_first_on_node = nodes.index(node) == own_index
        has_writer = any(does_write for other, does_write in zip(nodes, do_write, strict=True) if other == node)
        has_other_nodes = len({*nodes}) > 1
        own_findings = (
            self._try_folders(has_writer=has_writer, leaves_marks=has_other_nodes) if is_first_on_node else []
        )
        rows = chain.from_iterable(_gather(group, own_findings))
        # JSON has turned the named tuples into lists.
        findings = [Finding._make([*row[:-1], Abilities(*row[-1])]) for row in rows]
        _follow([*judge(findings)], informs_user=own_index == 0)
        if has_other_nodes:
            self._check_sharing(group, node if is_first_on_node else "", findings)

    def is_shared(self, group: Group, folder: Path, timeout_s: float) -> bool:
        """Tell whether all members see, each in its `folder`, a file that the first one writes. Collective."""
        mark = gather_json(group, self._write_marker_file(folder) if group.rank == 0 else "")[0]
        if not mark:  # the folder can't be written; the next real write there reports why
            return True
        deadline = Deadline(min(timeout_s, SEEN_S))
        while True:
            rows = gather_json(group, [os.path.exists(folder / Path(mark).name), deadline.passed()])
            is_seen, is_late = zip(*rows, strict=True)
            if all(is_seen) or any(is_late):
                return all(is_seen)
            self._closing.wait(storage.POLL_S)

    @property
    def _host(self) -> str:
        return f"{os.uname().nodename} (rank {self._member.rank})"

    def _all_folders(self) -> list[TrialFolder]:
        """Return the folders to test before the first step: the added ones, the checkpoints', and the run folder."""
        member = self._member
        to_try = [*self._folders.values()]
        if self._checkpoints.are_on and (folder := self._checkpoints.folder) is not None:
            to_try.append(TrialFolder(folder, "checkpoint.folder", is_needed=True, marks=folder))
        if member.run_folder is not None:
            marks = member.run_folder if self._checkpoints.keeps_only_last else None
            to_try.append(TrialFolder(member.run_folder, "run.folder", is_needed=marks is not None, marks=marks))
        return to_try

    def _try_folders(self, *, has_writer: bool, leaves_marks: bool) -> list[Finding]:
        """Test in a thread what this node can do in each folder; return the findings that are ready in `ANSWER_S`.

        `has_writer`: a worker of this node has state to save. `leaves_marks`: write a small file there for another node
        to look for.
        """
        to_try = self._all_folders()
        findings = list[Finding]()
        node_and_host = self._member.client.node_id, self._host

        def try_each() -> None:
            with sandbox_hooks.active.outside_of_sandbox():  # a resumed run replays its steps in there
                for folder in to_try:
                    abilities = storage.try_folder(folder.path)
                    mark = self._write_marker_file(folder.marks) if leaves_marks else ""
                    is_needed = folder.is_needed and has_writer
                    findings.append(
                        Finding(*node_and_host, str(folder.path), folder.setting, is_needed, mark, abilities)
                    )

        thread = threading.Thread(target=try_each, name="folder trial", daemon=True)
        thread.start()
        thread.join(ANSWER_S)
        return [*findings]  # a copy, as the thread may still be running

    def _write_marker_file(self, folder: Path | None) -> str:
        """Write a small file for other nodes to look for, and return its path; empty if none was written."""
        if folder is not None and not folders.is_remote(folder):
            with suppress(OSError):
                remote.write_bytes(mark := folder / storage.trial_name(), b"1")
                self._marks.append(mark)
                return str(mark)
        return ""

    def _check_sharing(self, group: Group | None, node: str, findings: Sequence[Finding]) -> None:
        """Check that the folders are shared: each node must see the marker files of the node before it. Collective.

        `node` is this node's id on the one worker that checks for it, and empty on the others. The job waits for the
        answer only where several nodes write one checkpoint; other folders are watched in the background.
        """
        needed = marks_to_see(node, [finding for finding in findings if finding.is_needed])
        wanted = marks_to_see(node, findings)
        rows = _gather(group, [self._look_for(needed, SEEN_S), bool(self._look_for(wanted, 0.0))])
        refusals = [Verdict(*row)._replace(is_refusal=True) for verdicts, _ in rows for row in verdicts]
        _follow(refusals, informs_user=False)
        if not any(is_unseen for _, is_unseen in rows):
            self._remove_marker_files()
        elif node and self._watcher is None:
            self._watcher = threading.Thread(target=self._watch, args=(wanted,), name="folder trial", daemon=True)
            self._watcher.start()

    def _watch(self, wanted: Sequence[Finding]) -> None:
        """Warn if the `wanted` marker files of another node don't appear, then delete this node's; runs in a thread."""
        end_of_marks = Deadline(2 * SEEN_S)  # the next node may have begun to look later
        verdicts = self._look_for(wanted, SEEN_S)
        _follow(verdicts, informs_user=not self._closing.is_set())
        self._closing.wait(end_of_marks.left_s())
        self._remove_marker_files()

    def _look_for(self, findings: Sequence[Finding], timeout_s: float) -> list[Verdict]:
        """Wait for the findings' marker files to appear, and return a warning for each one that doesn't in time."""
        deadline = Deadline(timeout_s)
        while findings := [finding for finding in findings if not self._sees(finding)]:
            if deadline.passed() or self._closing.wait(storage.POLL_S):
                break
        return [
            Verdict(
                finding.setting,
                finding.folder,
                f"{self._host} doesn't see the files that {finding.host} writes there; to save in parts and to "
                f"resume, all nodes must share the folder, and see each other's files within {SEEN_S:g} s",
                is_refusal=False,
            )
            for finding in findings
        ]

    def _sees(self, finding: Finding) -> bool:
        """Return whether this node sees another node's marker file.

        Nodes may have different paths for one folder. A framework's unsharded checkpoints need no common folder.
        """
        mark = Path(finding.mark)
        to_try = self._all_folders()
        paths = [folder.marks / mark.name for folder in to_try if folder.marks and folder.setting == finding.setting]
        if not finding.is_needed or any(str(folder.path) == finding.folder for folder in to_try):
            paths.append(mark)
        return any(os.path.exists(path) for path in paths if not folders.is_remote(path))

    def _remove_marker_files(self) -> None:
        """Delete the small files that this worker has written to test whether other nodes share its storage."""
        marks, self._marks = self._marks, []
        for mark in marks:
            with suppress(OSError), sandbox_hooks.active.outside_of_sandbox():
                mark.unlink()

    def close(self) -> None:
        """End the background check of the job's storage, and delete its test files."""
        self._closing.set()
        if self._watcher is not None:
            self._watcher.join(ANSWER_S)
        self._remove_marker_files()


def _gather(group: Group | None, value: Any) -> list[Any]:
    return [value] if group is None else gather_json(group, value)


def _follow(verdicts: Sequence[Verdict], *, informs_user: bool) -> None:
    """Raise ConfigError for the first verdict that is a refusal; without one, log the verdicts as warnings."""
    for verdict in verdicts:
        if verdict.is_refusal:
            raise ConfigError(verdict.setting, verdict.folder, f"no checkpoint could be saved: {verdict.text}")
    for verdict in verdicts if informs_user else ():
        worker_log.warning(f"warning: {verdict.setting} = {verdict.folder!r}: {verdict.text}")
