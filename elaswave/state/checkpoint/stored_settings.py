"""What a run keeps of the settings of the training that it resumes, before its model and its data are known."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from elaswave.config import Config, settings_in
from elaswave.config.readers import Unread
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders, migrate
from elaswave.state.checkpoint.manifests import Manifest, read_manifest

Settings = Mapping[str, Mapping[str, Any]]


def origins(config: Config, run_folder: Path | None) -> Iterator[tuple[Path, Manifest]]:
    """Yield the checkpoints whose steps the run may continue, newest first; some may be of another training."""
    settings = config.checkpoint
    is_searched = settings.resume == folders.AUTO and not settings.folder
    with contextlib.suppress(ConfigError, OSError):  # reported when the checkpoint is loaded
        for folder in folders.candidates(settings.resume, settings.folder, run_folder):
            with contextlib.suppress(ConfigError):
                manifest = read_manifest(folder)
                if not is_searched or manifest.setting("checkpoint", "init") == settings.init:
                    yield folder, manifest
    if "steps" in settings.init_keeps:
        yield from initial_checkpoint(config, run_folder)


def initial_checkpoint(config: Config, run_folder: Path | None) -> Iterator[tuple[Path, Manifest]]:
    """Yield the checkpoint that `checkpoint.init` names, if it can be read, and no named resume replaces it."""
    if config.checkpoint.init and config.checkpoint.resume == folders.AUTO:
        with contextlib.suppress(ConfigError, OSError):  # reported if the run needs it
            folder = folders.resolve(config.checkpoint.init, run_folder)
            yield folder, read_manifest(folder)


def stored_settings(config: Config, run_folder: Path | None) -> Settings | None:
    """Return the settings in the checkpoint that the run resumes, or in a later one of its own; None without any."""
    is_searched = config.checkpoint.resume == folders.AUTO and not config.checkpoint.folder
    found = (settings_in(manifest.config) for _, manifest in origins(config, run_folder))
    return next((stored for stored in found if not is_searched or _may_be_same_training(stored, config)), None)


def _may_be_same_training(stored: Settings, config: Config) -> bool:
    """Return whether an earlier run of this name has the model, the files and the given values of this one."""
    present = config.model_dump(mode="json")
    keys = [("model", "path"), ("training", "seed"), ("optimizer", "name")]
    keys += [("model", key) for key in config.model.model_fields_set - {"revision", "config"}]
    keys += [("optimizer", "lr")] * _has_rate(config)
    has_files = migrate.names_of_files(stored["data"]) == migrate.names_of_files(present["data"])
    return has_files and all(stored[section][key] == present[section][key] for section, key in keys)


def _has_rate(config: Config) -> bool:
    return "lr" in config.optimizer.model_fields_set


def kept_value(config: Config, stored: Settings | None, section: str, key: str) -> Any:
    """Return the stored value that a run keeps of a setting that wasn't given; None if it follows from the others.

    `auto` keeps only a plain default. What has followed from the same config follows again, and another value was
    given to another training.
    """
    if stored is None:
        return None
    is_plain = stored[section][key] == settings_in({})[section][key]
    return stored[section][key] if is_plain or config.checkpoint.resume != folders.AUTO else None


def with_stored_final_rate(config: Config, run_folder: Path | None) -> Config:
    """Return the config with the `min_lr` of the schedule that it resumes, unless that is given, or another one."""
    optimizer = config.optimizer
    if "min_lr" in optimizer.model_fields_set or not _has_rate(config):
        return config
    stored = stored_settings(config, run_folder)
    if stored is None or any(stored["optimizer"][key] != getattr(optimizer, key) for key in ("lr", "schedule")):
        return config
    rate = kept_value(config, stored, "optimizer", "min_lr")
    return config if rate is None else config.with_default("optimizer", "min_lr", rate)


def refuse_unread(
    settings: Iterable[Unread], config: Config, run_folder: Path | None, warn: Callable[[str], object]
) -> None:
    """Raise ConfigError for the first of these settings. One that the resumed training has had all along may stay."""
    for setting in settings:
        stored = stored_settings(config, run_folder)
        if stored is None or stored[setting.section][setting.name] != setting.value:
            raise setting.error()
        warn(f"{setting.section}.{setting.name} has no effect, as in the run that is resumed")
