"""Releases of frameworks that are not tested are told, and refused where they lack what elaswave replaces."""

from importlib import metadata
from types import SimpleNamespace

import pytest
from support.lazy import Lazy

from elaswave.errors import ConfigError
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.internals import ACCELERATOR_INTERNALS, LIGHTNING_INTERNALS, TRAINER_INTERNALS

elastic_accelerate, elastic_lightning, elastic_transformers = (
    Lazy(f"elaswave.integrations.{name}") for name in ("accelerate", "lightning", "transformers")
)
INTERNALS = {"accelerate": ACCELERATOR_INTERNALS, "lightning": LIGHTNING_INTERNALS, "transformers": TRAINER_INTERNALS}


def kinds(package: str) -> tuple[list[type], tuple[str, ...]]:
    """What the doors check when they are imported."""
    return {
        "accelerate": lambda: ([elastic_accelerate.Accelerator], ("weigh",)),
        "lightning": lambda: (
            [elastic_lightning.TrainerStrategy, elastic_lightning.FabricStrategy],
            elastic_lightning.OWN_METHODS,
        ),
        "transformers": lambda: ([elastic_transformers.Seq2SeqTrainer], ()),
    }[package]()


@pytest.mark.parametrize("package", ["accelerate", "lightning", "transformers"])
def test_another_release_with_the_same_methods_is_only_told(package, monkeypatch, capsys):
    ours, new = kinds(package)
    check_releases(INTERNALS[package], ours, new)
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(metadata, "version", lambda name: "99.2")
    check_releases(INTERNALS[package], ours, new)
    assert f"{package} 99.2 is not tested with this release; {package}>=" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("base", "told"),
    [
        (
            {"_run_epochs": lambda self: None},
            r"transformers = '99.1': has no Ours._run_epoch, .*install 'transformers>=",
        ),
        ({"_run_epoch": lambda self, model: None}, "calls Ours._run_epoch in another way"),
        ({"_run_epoch": lambda self, model, epoch, more: None}, ""),
    ],
)
def test_a_release_without_a_method_that_is_replaced_is_refused(base, told, monkeypatch):
    monkeypatch.setattr(metadata, "version", lambda name: "99.1")

    class Ours(type("Theirs", (), base)):
        def _run_epoch(self, *, model, epoch):
            pass

    Ours.__module__ = "elaswave.integrations.ours"
    if told:
        with pytest.raises(ConfigError, match=told):
            check_releases(INTERNALS["transformers"], [Ours])
    else:
        check_releases(INTERNALS["transformers"], [Ours])


def test_a_training_past_the_job_is_an_error():
    job = SimpleNamespace(member=SimpleNamespace(is_in_job=False))
    with pytest.raises(ConfigError, match=r"transformers = 'Trainer': has trained in each worker alone"):
        launched.check_joined(job, "transformers", "Trainer")
