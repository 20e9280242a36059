"""Members share everything that decides the result; what is told of it fits into a message."""

import pytest

from elaswave.config import load
from elaswave.control.primary.compatibility import CUT, DATA
from elaswave.core import identity
from elaswave.core.identity import SETTINGS_BYTES_MAX, digest_of, job_identity, readable_settings, shapes_identity


def job(*overrides: str, corpus="c", shapes=None, **optimizer):
    """What decides the result of a job, with functions that tell of its script left out."""
    shapes = {"0.weight": (2, 3)} if shapes is None else shapes
    return job_identity(load(None, overrides), corpus, optimizer | shapes_identity(shapes))


@pytest.fixture(autouse=True)
def _no_script(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(identity, "command_identity", lambda environ: {})


@pytest.mark.parametrize(
    "other",
    [
        job("--training.seed=9"),
        job(corpus="d"),
        job(shapes={"0.weight": (2, 4)}),
        job(shapes={"1.weight": (2, 3)}),
        job(lr="2"),
    ],
)
def test_another_job_has_another_digest_and_says_why(other):
    assert digest_of(other) != digest_of(job())
    assert readable_settings(other) != readable_settings(job())


def test_where_data_lies_does_not_count_but_what_it_is():
    one, other = (job("--data.source=text", f"--data.path=/{place}/text") for place in ("here", "there"))
    assert digest_of(one) == digest_of(other)


def test_ten_thousand_parameters_fit_into_a_message():
    shapes = {f"layers.{number}.weight": (4096, number) for number in range(10_000)}
    told = readable_settings(job(shapes=shapes, **{"optimizer.groups.0.names": "x" * 5000}))
    assert sum(len(name) + len(value) for name, value in told.items()) <= SETTINGS_BYTES_MAX
    assert {DATA, "parameter layers.0.weight"} <= told.keys()
    assert CUT in readable_settings(job(**{f"optimizer.groups.{number}.lr": "x" * 99 for number in range(99)}))
    last = {**shapes, "layers.9999.weight": (1, 1)}
    assert digest_of(job(shapes=shapes)) != digest_of(job(shapes=last))
