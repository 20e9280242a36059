"""Describes a source to the sample schedule."""

from typing import NamedTuple

from elaswave.state.checkpoint.manifests import FileDigests, FileLayout


class Part(NamedTuple):
    """A source as one task has it; `SourcePosition` describes the other attributes.

    Attributes:
        start: the index of its first sample in the data set that has all tasks.
        weight: None unless the task is a blend.
        setting: the key that names it in the config; empty for a script's data set.
        is_probed: its identity may miss a change of its files.
    """

    name: str
    identity: str
    size: int
    start: int = 0
    weight: float | None = None
    in_order: bool = False
    setting: str = ""
    files: tuple[FileDigests, ...] = ()
    is_probed: bool = False
    layout: FileLayout = FileLayout()
    exclude: tuple[str, ...] = ()
    max_epochs: float = 0
