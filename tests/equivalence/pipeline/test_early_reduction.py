"""On the simulated accelerator, sums that are reduced beside the last backward pass have the bits of the CPU."""

import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support import pretended
from support.training import MiniJob, Starter, digests, history_of

pytestmark = pytest.mark.slow
STEPS = 8
STAGES, TENSOR = "--parallelism.stages=2", "--parallelism.tensor=2"
INTERLEAVED = ["--parallelism.virtual_stages=2", "--parallelism.schedule=1f1b-split"]
COMPACT = "--training.numerics=compact"  # its first step is computed again, with other scales


@pytest.fixture(scope="module")
def there() -> Iterator[Starter]:
    """Its NCCL holds up the caller of an operation until all members have come, so that a wrong order hangs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_FOR_NCCL", "apart")
        modules = "support.small_device", "support.gloo_for_nccl", "support.early_reduction"
        with closing(Starter(*modules, **pretended.environment())) as process:
            yield process


@pytest.mark.draw(1, always=["stages"])
@pytest.mark.parametrize(
    ("workers", "layout", "training", "orders"),
    [
        (6, [STAGES], [], ["before", "inside", "after"]),
        (5, [STAGES, *INTERLEAVED], [COMPACT], ["inside", "error"]),
        (8, [STAGES], [TENSOR], ["inside"]),
    ],
    ids=["stages", "interleaved", "groups"],
)
def test_workers_die_around_an_early_reduction(there: Starter, tmp_path: Path, workers, layout, training, orders):
    """The survivors have uneven pipelines, and the first and the last layer share a weight."""
    on_cpu = [*training, "--training.device=cpu"]
    expected = history_of(there, tmp_path / "cpu", workers=1 + (TENSOR in training), steps=STEPS, overrides=on_cpu)
    for order in orders:
        (tmp_path / order).touch()
    overrides = [*layout, *training, "--elasticity.collectives=nccl"]
    options = {"overrides": overrides, "variables": {"EARLY_REDUCTION": str(tmp_path)}, "replace": False}
    with MiniJob(there, tmp_path / "far", workers=workers, steps=STEPS, **options) as job:
        history = job.wait()
    assert digests(history) == digests(expected)
    assert not [order for order in orders if (tmp_path / order).exists()]
    kills = len({*orders} - {"error"})
    assert sorted(job.statuses) == [-signal.SIGKILL] * kills + [0] * (workers - kills)
    sizes = {int(line.split()[1]) for line in (tmp_path / "taken").read_text().splitlines()}
    assert sizes == {*range(workers - kills, workers + 1)}, "each plan has reduced early"
    if TENSOR not in training:  # groups keep no sums
        assert max(recovery.recomputed_share for recovery in history.recovered) < 0.75
