"""Tells whether a checkpoint belongs to the training of this job, by the settings that both began with."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from elaswave.core.identity import argument_identity, script_digest
from elaswave.core.member_core import MemberCore
from elaswave.errors import ConfigError
from elaswave.launch.command import MAY_DIFFER, Command, may_differ, normalized, short_path
from elaswave.launch.worker.unused_settings import peek_arguments
from elaswave.state.checkpoint import folders, migrate
from elaswave.state.checkpoint.manifests import RESUME_SETTING, Manifest, check_manifest, numbered_like, read_manifest

MACHINE_OPTIONS = ("capturable", "differentiable", "foreach", "fused")
"""Optimizer options that select an implementation, and may differ between machines."""


def optimizer_settings(member: MemberCore) -> dict[str, str]:
    """Return the optimizers' initial settings, which tell apart trainings of the same model."""
    return {
        name: value
        for name, value in member.identity.items()
        if name.startswith(("optimizer.class", "optimizer.groups."))
        and name.rpartition(".")[2].partition(" ")[0] not in MACHINE_OPTIONS
    }


def changed_settings(member: MemberCore, manifest: Manifest, settings: Mapping[str, str]) -> tuple[str, ...]:
    """Describe each setting that differs from the one that a checkpoint's training began with.

    Older checkpoints lack some settings, which are not compared.
    """
    present = {**settings, "training.seed": str(member.config.training.seed)}
    # `manifest.made` has the `optimizer_settings` of the run that wrote the checkpoint.
    stored = {**numbered_like(manifest.made, settings), "training.seed": str(manifest.setting("training", "seed"))}
    return tuple(
        f"{name} = {value}, this run has {present[name]}"
        for name, value in stored.items()
        if name in present and present[name] not in (value, migrate.new_name(value))  # its class may have moved
    )


def check_saved_options(member: MemberCore, manifest: Manifest, origin: Path) -> None:
    """Raise ConfigError if a loop's optimizer has other options than the checkpoint, whose state would replace them."""
    changed = [text for text in changed_settings(member, manifest, optimizer_settings(member)) if "optimizer." in text]
    if changed and not may_differ("optimizer", os.environ):
        why = (
            f"has {changed[0]}, and loading the optimizer would undo that change. Make it in the loop, in "
            f"optimizer.param_groups. To go on with the saved options: {Command.of_this_job().allowing('optimizer')}"
        )
        raise ConfigError(RESUME_SETTING, str(origin), why)


def why_other_training(member: MemberCore, manifest: Manifest, settings: Mapping[str, str], *, same_model: bool) -> str:
    """Return why a checkpoint belongs to another training; empty if it doesn't. See `changed_settings`."""
    if not same_model:
        return "of another model"
    if manifest.corpus and not manifest.has_data(member.data_identity, member.config):
        return "with other data"
    return "; ".join([*changed_settings(member, manifest, settings), *_changed_arguments(manifest)][:3])


def script_arguments() -> dict[str, str] | None:
    """Return the script's arguments as workers compare them; None without a script."""
    return argument_identity(peek_arguments()) if script_digest(os.environ) else None


def _changed_arguments(manifest: Manifest) -> list[str]:
    """Describe each of the script's arguments that a checkpoint's run had otherwise, unless the user allows that."""
    stored, present = manifest.arguments, script_arguments()
    if stored is None or present is None:
        return []
    return [
        f"{name} was {stored.get(name, 'not given')}, and is {present.get(name, 'not given')} "
        f"({MAY_DIFFER}={normalized(option)} allows that)"
        for name in {**stored, **present}
        if stored.get(name) != present.get(name) and not may_differ(option := name.partition(" ")[2], os.environ)
    ]


def refuse_start_over(member: MemberCore, differs: Callable[[Manifest], str]) -> None:
    """Raise ConfigError if `auto` would begin anew, although the run before has not finished another training.

    `differs` says what shows that a checkpoint is of another training.
    """
    settings = member.config.checkpoint
    if settings.resume != folders.AUTO or settings.folder or settings.init:
        return
    skipped = next(folders.candidates(folders.AUTO, "", member.run_folder), None)
    if skipped is None or member.run_folder is None or folders.run_of(skipped) in (None, member.run_folder.name):
        return
    manifest = read_manifest(skipped)
    if manifest.is_last:
        return
    try:
        check_manifest(manifest, member.config, skipped)
    except ConfigError as error:
        why, way_on = error.explanation.partition(";")[0], "set that as it was"
    else:
        why = f"is of another training: {differs(manifest)}"
        way_on = str(Command.of_this_job().resuming(short_path(skipped), folders.AUTO))
    remedy = f"To begin anew, choose another run.name or --rdzv-id. To go on with that run: {way_on}"
    raise ConfigError(RESUME_SETTING, folders.AUTO, f"the unfinished {short_path(skipped)} {why}. {remedy}")
