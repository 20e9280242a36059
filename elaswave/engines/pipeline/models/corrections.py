"""What a model needs of the checkpoint that its run resumes, before the job has begun."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Collection

from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.run.run_folder import current_run_folder
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import Manifest, read_manifest


class ModelWithTies(ABC):
    """A model whose tied weights are those of the training that it resumes."""

    @abstractmethod
    def adopt_ties(self, names: Collection[str]) -> str:
        """Have the weights that a checkpoint has under `names`, before the layers are listed; return any warning."""


def resumed_manifest(config: Config) -> Manifest | None:
    """Return the manifest of a checkpoint of the training that this run resumes, if any, before the job has begun.

    Every worker gets one of the same training, also a replacement.
    """
    if not config.checkpoint.resume:
        return None
    run_folder = current_run_folder()
    folder = folders.folder_of_job(config, run_folder)
    written = [] if run_folder is None or folder is None else folders.list_checkpoints(folder, run_folder.name)
    with contextlib.suppress(ConfigError):  # told when the checkpoint is loaded
        if written:
            origin = written[-1]
        elif config.checkpoint.resume == folders.AUTO:
            origin = folders.find_resumable(config, run_folder, lambda manifest: "")
        else:
            origin = folders.resolve(config.checkpoint.resume, run_folder)
        return None if origin is None else read_manifest(origin)
    return None
