"""The section about DDP keeps its word: the elastic script learns what the DDP script does, although a worker dies."""

import re
from pathlib import Path

import pytest
from support import warm
from support.documented import section
from support.torchrun_job import ROOT, run_to_end

PAGE = section(ROOT / "docs" / "loop.md", "From DDP")
SCRIPTS = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", PAGE, re.DOTALL))


def losses(text: str) -> list[float]:
    return [float(loss) for loss in re.findall(r"^loss ([\d.]+)$", text, re.MULTILINE)]


@pytest.mark.slow
def test_the_elastic_script_learns_what_the_ddp_script_does(tmp_path: Path) -> None:
    """With all samples in every step, so that their order does not matter."""
    for name, text in SCRIPTS.items():
        assert text.count("batch_size=32") == 1
        (tmp_path / name).write_text(text.replace("batch_size=32", "batch_size=256"))
    options = ["--standalone", "--nproc-per-node=2", "--start-method=fork", "--run-path"]
    plain = warm.run([warm.TORCHRUN_FRAMEWORKS, *options, str(tmp_path / "ddp.py")], timeout_s=150)
    assert plain.returncode == 0, plain.stderr
    expected = losses(plain.stdout)
    assert len(expected) == 20
    shown = run_to_end(tmp_path, 2, [str(tmp_path / "elastic.py")], {}, faults=[([1], "forward", 5)])
    assert losses(shown) == pytest.approx(expected, abs=3e-5)
