"""Generators of the script, an endless sampler, sparse gradients and buffers that count: the bits of one process."""

import re
from pathlib import Path

import pytest
from support import warm
from support.documented import section
from support.torchrun_job import ROOT, TrainJob, run_to_end

SCRIPT = str(ROOT / "tests/support/scripts/ordinary_script.py")
FORMS = section(ROOT / "docs/loop.md", "Recipes")
RESULT = re.compile(r"bits \w+ of \d+ samples, loss \S+")


@pytest.mark.slow
def test_ordinary_features_have_the_bits_of_one_process_through_losses(tmp_path: Path):
    alone = warm.run([SCRIPT], timeout_s=100)
    assert "of 192 samples" in alone.stdout, alone.stdout + alone.stderr
    shown = run_to_end(tmp_path, 3, [SCRIPT], {}, faults=[([0], "forward", 4), ([2], "reduce", 7)])
    assert set(RESULT.findall(shown)) == set(RESULT.findall(alone.stdout)), shown


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "told"), [("pool", "pool, which the next one may read"), ("saves", "so call job.save on all of them")]
)
def test_what_depends_on_the_workers_is_refused(mistake, told, job: TrainJob):
    agent = job.torchrun(2, command=[SCRIPT, mistake])
    assert job.ended(agent) == 1, job.story()
    assert told in job.output(agent), job.story()


@pytest.mark.slow
def test_the_forms_of_the_manual_have_the_bits_of_one_process(job: TrainJob, tmp_path: Path, monkeypatch):
    script = tmp_path / "forms.py"
    script.write_text("\n".join(re.findall(r"```python\n(.*?)```", FORMS, re.DOTALL)))
    monkeypatch.chdir(tmp_path)
    alone = warm.run([str(script)], timeout_s=100)
    assert alone.returncode == 0, alone.stderr
    (result,) = re.findall(r"^accuracy 0\.9.*$|^accuracy 1.*$", alone.stdout, re.MULTILINE)
    agent = job.torchrun(2, command=[str(script)])
    assert job.ended(agent) == 0, job.story()
    assert result in job.output(agent), job.story()
