"""Tells whether a checkpoint belongs to the training of this job, by the settings that both began with."""

import os
from collections.abc import Mapping
from pathlib import Path

from elaswave.core.member_core import MemberCore
from elaswave.errors import ConfigError
from elaswave.launch.command import Command, may_differ
from elaswave.state.checkpoint import migrate
from elaswave.state.checkpoint.manifests import RESUME_SETTING, Manifest, numbered_like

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
    return "; ".join(changed_settings(member, manifest, settings)[:3])  # enough for a message
