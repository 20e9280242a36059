"""What a model needs of the checkpoint that its run resumes, before the job has begun."""

import contextlib

from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.run.run_folder import current_run_folder
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import Manifest, read_manifest


def resumed_manifest(config: Config) -> Manifest | None:
    """Return the manifest of a checkpoint of the training that this run resumes, if any, before the job has begun.

    Every worker gets one of the same training, also a replacement.
    """
    resume = config.checkpoint.resume
    with contextlib.suppress(ConfigError):  # told when the checkpoint is loaded
        checkpoints = folders.candidates(resume, config.checkpoint.folder, current_run_folder())
        origin = next((path for path in checkpoints if resume != folders.AUTO or folders.fits(path, config)), None)
        return None if origin is None else read_manifest(origin)
    return None
