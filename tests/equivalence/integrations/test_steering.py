"""Without a replacement, a job whose collective needs every rank saves and ends, unless values may stand in."""

import re
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
from support import warm
from support.combinations import only
from support.torchrun_job import ROOT, TrainJob
from support.training import digests

SCRIPT = str(ROOT / "tests/support/scripts/steered_script.py")
FRAMEWORKS = ("accelerate", "sharded", "trainer", "lightning")
STAND_INS = "--elasticity.rank_stand_ins=true"


class Ending(NamedTuple):
    output: str
    digests: dict[int, str]
    resuming: str

    @property
    def totals(self) -> set[str]:
        return {*re.findall(r"TOTAL (\S+);", self.output)}


def run(folder: Path, framework: str, use: str, *, fails: bool = False, workers: int = 3, **variables: str) -> Ending:
    variables |= {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0", "FRAMEWORK": framework, "USE": use}
    with closing(TrainJob(folder)) as job:
        launcher = warm.TORCHRUN_FRAMEWORKS
        agent = job.torchrun(workers, command=[SCRIPT], launcher=launcher, restarts=0, environment=variables)
        assert bool(job.ended(agent, 180)) is fails, job.story()
        output = job.output(agent)
        assert "as under torchrun" not in output, output
        checkpoint = re.search(r"--checkpoint.resume=([^\s']+)", output)
        return Ending(
            output, digests(job.history()), f"--checkpoint.resume={folder / checkpoint[1]}" if checkpoint else ""
        )


@pytest.mark.draw(1, always=["accelerate"])
@pytest.mark.parametrize("framework", only("lightning", of=FRAMEWORKS))
def test_a_job_whose_scheduler_follows_a_collective_saves_and_resumes_with_the_same_bits(framework, tmp_path):
    healthy = run(tmp_path / "healthy", framework, "plateau")
    ended = run(tmp_path / "ended", framework, "plateau", fails=True, DIE="batch:6")
    assert re.search(r"and \S+ at \w+.py:\d+ needs every rank", ended.output), ended.output
    resumed = run(tmp_path / "resumed", framework, "plateau", ELASWAVE_SETTINGS=ended.resuming)
    assert min(resumed.digests) in (6, 7)
    assert ended.totals | resumed.totals == healthy.totals, resumed.output
    assert resumed.digests[16] == healthy.digests[16]


@pytest.mark.slow
@pytest.mark.draw(2)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_with_stand_ins_it_shrinks(framework, tmp_path):
    shrunk = run(tmp_path / "shrunk", framework, "log", DIE="batch:6", ELASWAVE_SETTINGS=STAND_INS)
    assert "goes on without rank 1" in shrunk.output
    assert "lacks rank" in shrunk.output
    assert shrunk.digests[16] == run(tmp_path / "healthy", framework, "log").digests[16]


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_without_a_collective_it_shrinks_and_each_worker_counts_as_one_rank(framework, tmp_path):
    shrunk = run(tmp_path, framework, "count", DIE="batch:6")
    assert "goes on without rank 1" in shrunk.output
    assert shrunk.totals == {"4.00"}, shrunk.output
    assert 16 in shrunk.digests


def test_a_job_that_has_shrunk_before_its_first_collective_prints_no_wrong_total_even_after_a_resume(tmp_path):
    ended = run(tmp_path / "ended", "accelerate", "log", fails=True, DIE="batch:2")
    assert re.search(rf"is saved.*--checkpoint.resume=.* {STAND_INS}", ended.output), ended.output
    resumed = run(tmp_path / "resumed", "accelerate", "log", fails=True, ELASWAVE_SETTINGS=ended.resuming)
    for ending in (ended, resumed):
        assert "lack batches after step 1" in ending.output, ending.output
        assert not ending.totals


@pytest.mark.parametrize("kill", only("tail:6", of=["tail:6", "epoch:9"]))
def test_a_rank_that_fails_outside_of_its_batch_keeps_its_counters_and_names_its_sums(kill, tmp_path):
    ended = run(tmp_path / "ended", "accelerate", "plateau", fails=True, DIE=kill)
    assert re.search(r"may lack what a rank has changed of \S*total behind", ended.output), ended.output
    resumed = run(tmp_path / "resumed", "accelerate", "plateau", ELASWAVE_SETTINGS=ended.resuming)
    assert re.findall(r"STEPS (\d+);", resumed.output) == ["16"] * 3, resumed.output


@pytest.mark.slow
def test_a_job_that_is_started_with_fewer_workers_needs_stand_ins(tmp_path):
    options = {"workers": 2, "ELASWAVE_WORKERS": "3"}
    ended = run(tmp_path / "ended", "accelerate", "plateau", fails=True, **options)
    assert not ended.totals
    resumed = run(
        tmp_path / "resumed", "accelerate", "plateau", ELASWAVE_SETTINGS=f"{ended.resuming} {STAND_INS}", **options
    )
    assert "lacks rank 2, and repeats the values of other ranks" in resumed.output
