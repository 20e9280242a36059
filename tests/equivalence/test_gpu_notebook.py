"""The cells of `examples/gpu_check.ipynb` run on the pretended accelerator, and leave the file to send in."""

import json
import os
import site
import sys
from pathlib import Path

import pytest
import torch
from support import pretended

ROOT = Path(__file__).parents[2]
OLD_DRIVER = "#!/bin/sh\necho 'Driver Version: 560.35.03   CUDA Version: 12.6'\n"


@pytest.fixture(autouse=True)
def notebook_host(tmp_path, monkeypatch):
    """The notebook's environment finds the packages of this one, so that pip has no torch to download."""
    packages = tmp_path / "elaswave-check/env/lib/python{}.{}/site-packages".format(*sys.version_info)
    packages.mkdir(parents=True)
    (packages / "tests.pth").write_text(f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", pretended.environment()["PYTHONPATH"])


def run_cells(parts):
    cells = json.loads((ROOT / "examples/gpu_check.ipynb").read_text())["cells"]
    settings, *others = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    names = {}
    exec(settings, names)
    names |= {"SOURCE": str(ROOT), "TORCH": f"torch=={torch.__version__}", "PARTS": parts}
    for cell in others:
        exec(cell, names)
    return json.loads(Path("gpu.json").read_text())


@pytest.mark.slow
def test_the_cells_end_with_the_file_to_send_in(tmp_path, monkeypatch, capsys):
    """pip and uv are stand-ins that note their arguments; uv makes the environment, too."""
    (tmp_path / "uv.py").write_text(
        "import sys, venv; print(*sys.argv)\nif 'venv' in sys.argv: venv.create(sys.argv[-1])"
    )
    (tmp_path / "pip.py").write_text("import sys; print('pip', *sys.argv[1:])")
    (tmp_path / "nvidia-smi").write_text(OLD_DRIVER)
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    report = run_cells(["frozen"])
    shown = capsys.readouterr().out
    assert "whl/cu126" in shown
    assert "1 of 1 checks hold\nPlease send in" in shown
    assert "560.35.03" in report["nvidia_smi"]
