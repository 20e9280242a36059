"""The chain of stages before a training, which each of its checkpoints passes on."""

from contextlib import suppress
from pathlib import Path

from pydantic import TypeAdapter

from elaswave.base import outages
from elaswave.base.files import write_file
from elaswave.run.event_fields import Stages
from elaswave.run.events import Recorder, Severity
from elaswave.run.run_folder import STAGES_FILE
from elaswave.run.telling import tell
from elaswave.state.checkpoint.manifests import EarlierStage

type Chain = tuple[EarlierStage, ...]


class EarlierStages:
    """Keeps the chain in the run folder, as a replacement reads no checkpoint, but may complete one."""

    def __init__(self, run_folder: Path | None, recorder: Recorder) -> None:
        self._file = run_folder and run_folder / STAGES_FILE
        self._recorder = recorder
        self._chain: Chain = ()

    def note(self, chain: Chain, *, tells: bool, message: str = "") -> None:
        """Take the chain of the checkpoint that the run begins from; the one worker that `tells` writes its event."""
        self._chain = chain
        if chain and self._file:
            with suppress(OSError):  # a full disk must not end the training
                write_file(self._file, TypeAdapter(Chain).dump_json(chain))
        if chain and tells:
            earlier = [(stage.path, stage.step, stage.kept) for stage in chain]
            if message:
                tell(self._recorder, Stages, earlier=earlier, message=message, severity=Severity.INFO)
            else:
                self._recorder.emit(Stages, earlier=earlier, message="", severity=None)

    def read(self) -> Chain:
        if not self._chain and self._file:
            with suppress(ValueError):
                self._chain = TypeAdapter(Chain).validate_json(outages.attempt(self._file.read_bytes, b"[]"))
        return self._chain
