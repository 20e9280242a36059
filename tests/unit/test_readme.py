"""The tutorial's script runs as it stands, and the README shows its loop and today's figures."""

import re
import subprocess
import sys
from pathlib import Path

from support import goodput

ROOT = Path(__file__).parents[2]


def first_script(page: str) -> str:
    return re.search(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)[1]


def test_bring_your_own_model(tmp_path: Path) -> None:
    script = tmp_path / "own.py"
    script.write_text(first_script("docs/tutorial.md").replace("epochs=100", "epochs=5"))  # 100 give time for a kill
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=100, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "step 40/40" in done.stderr
    assert "step 40/40" not in done.stdout


def test_the_loop_of_the_readme_is_that_of_the_tutorial() -> None:
    assert first_script("docs/tutorial.md").endswith(first_script("README.md"))


def test_the_goodput_of_the_manual_follows_from_the_benchmarks() -> None:
    assert goodput.table() in (ROOT / "docs/benchmarks.md").read_text(), "run `python -m support.goodput` in tests/"


def test_the_readme_is_short() -> None:
    assert (ROOT / "README.md").stat().st_size <= 8000
