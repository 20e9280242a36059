"""The example of a data set in docs/pipeline.md runs as it stands, and learns."""

import re
import subprocess
import sys
from pathlib import Path

from support.documented import section

PAGE = Path(__file__).parents[5] / "docs" / "pipeline.md"


def test_the_example_trains(tmp_path: Path) -> None:
    code = re.search(r"```python\n(.*?)```", section(PAGE, "Data"), re.DOTALL)
    script = tmp_path / "sentences.py"
    script.write_text(code.group(1))
    done = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=100, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    losses = [float(loss) for loss in re.findall(r"loss ([\d.]+)", done.stderr)]
    assert losses[-1] < losses[0] / 2
