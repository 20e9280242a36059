"""Finds the last step of a config that gives its length as `training.epochs`."""

from bisect import bisect_right
from fractions import Fraction
from pathlib import Path

from elaswave.config import ENDLESS, Config, settings_in
from elaswave.config.readers import note_as_read
from elaswave.engines.pipeline.data.dataset import named_tasks, split_data, tasks_in
from elaswave.engines.pipeline.data.job_files import list_files
from elaswave.engines.pipeline.data.narrowed_order import epochs_of
from elaswave.engines.pipeline.data.position import first_schedule, resumed_schedule
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule, schedule_samples
from elaswave.errors import ConfigError
from elaswave.run.run_folder import read_config
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import DataPosition, check_manifest
from elaswave.state.checkpoint.stored_settings import initial_checkpoint, origins, stored_settings


def with_steps(config: Config, run_folder: Path | None) -> Config:
    """Give a completed config without `training.steps` those of its epochs. A running job keeps its own."""
    note_as_read(config.training, ["epochs"])
    if not config.training.epochs or "steps" in config.training.model_fields_set:
        return config
    of_job = settings_in({} if run_folder is None else read_config(run_folder))["training"]
    is_known = of_job["epochs"] == config.training.epochs
    steps = of_job["steps"] if is_known else _last_step(_with_steps(config, ENDLESS), run_folder)
    return _with_steps(config, steps).with_default(
        "optimizer", "warmup_steps", min(steps, config.optimizer.warmup_steps)
    )


def _with_steps(config: Config, steps: int) -> Config:
    return config.model_copy(update={"training": config.training.model_copy(update={"steps": steps})})


def _last_step(config: Config, run_folder: Path | None) -> int:
    """Return the last step whose batch lies within the epochs. Those of a blend count all its sources' samples."""
    schedule = _schedule_of(config, run_folder)
    readers = schedule.phases[0].readers
    if readers[0].part.in_order:
        raise ConfigError("training.epochs", config.training.epochs, "a stream has no epochs; set training.steps")
    size = sum(reader.part.size for reader in readers)

    def samples_after(step: int) -> Fraction:
        sources = schedule.position_after(step).sources
        return sum((epochs_of(sources[reader.number]) * reader.part.size for reader in readers), Fraction())

    wanted = Fraction(str(config.training.epochs)) * size
    step = bisect_right(range(ENDLESS), wanted, lo=schedule.origin.step + 1, key=samples_after) - 1
    if not step:
        why = f"the data has {size:,} samples, so that fills no step; raise it, or lower training.train_batch_size"
        raise ConfigError("training.epochs", config.training.epochs, why)
    return step


def _schedule_of(config: Config, run_folder: Path | None) -> SampleSchedule:
    """Return the schedule that the job will follow, from the checkpoint that it resumes, if any."""
    files = list_files(config)
    dataset, _ = split_data(config, files=files)
    schedule = schedule_samples(config, named_tasks(tasks_in(dataset), config, files), DataPosition())
    stored = stored_settings(config, run_folder)
    for folder, manifest in origins(config, run_folder):
        if settings_in(manifest.config) != stored:
            continue
        if config.checkpoint.resume == folders.AUTO and not (
            folders.fits(folder, config) and manifest.has_data(dataset.identity(), config)
        ):
            continue
        changed = check_manifest(manifest, config, folder)
        has_corpus = manifest.has_corpus(dataset.identity(), config)
        return resumed_schedule(schedule, manifest.place, folder, changed, has_data=has_corpus)
    for folder, manifest in initial_checkpoint(config, run_folder):
        return first_schedule(schedule, dataset.identity(), manifest, folder)
    return schedule
