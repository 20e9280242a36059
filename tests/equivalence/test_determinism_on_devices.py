"""A replacement has its run's attention, and an operation without a deterministic kernel keeps a script elastic."""

from contextlib import closing
from pathlib import Path

import pytest
from support import pretended
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.reports.comparison import compare

SCRIPT = str(ROOT / "tests/support/scripts/fused_attention_script.py")
slow = pytest.mark.slow


def train(folder: Path, *words: str, kills: bool):
    """The history and the output of a job of two workers."""
    with closing(TrainJob(folder)) as job:
        variables = pretended.environment() | {"ELASWAVE_SPARES": "0", "ELASWAVE_FALLBACK": "0"}
        if kills:
            (folder / "faults.toml").write_text(fault([0], "forward", 4))
            variables["ELASWAVE_FAULTS"] = str(folder / "faults.toml")
        agent = job.torchrun(2, command=[SCRIPT, *words], environment=variables)
        assert job.ended(agent, 250) == 0, job.story()
        output = job.output(agent)
        assert ("died: SIGKILL" in output) == kills, output
        assert job.history().commits[-1].step == 10
        return job.history(), output


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["whole", "sharded"])
def test_a_kill_changes_no_bit_of_a_run_with_the_fast_attention(kind, tmp_path: Path):
    healthy, output = train(tmp_path / "healthy", kind, kills=False)
    assert output.count("last kernel: ['FA3']") == 2, output
    killed, _ = train(tmp_path / "killed", kind, kills=True)
    comparison = compare(healthy, killed)
    assert comparison.first_mismatch_step is None
    assert comparison.digests_compared


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["whole", "sharded"])
def test_a_script_with_an_atomic_kernel_survives_a_kill_and_says_what_it_has_lost(kind, tmp_path: Path):
    _, output = train(tmp_path, kind, "atomic", kills=True)
    assert output.count("aten::cumsum has no deterministic kernel") == 1, output
    assert "two computations of a batch" not in output
