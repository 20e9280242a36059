"""An environment for each toolkit, with a wheel of the checkout."""

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
INSTALL_TIMEOUT_S = 3600


class SetupError(Exception):
    """An environment could not be made."""


def install(parent: Path, name: str, pins: Sequence[str]) -> Path:
    """Make an environment unless it exists, and install a new wheel of the checkout there; returns its folder."""
    folder = parent / name
    python = folder / "bin/python"
    uv = _uv(parent)
    if not python.exists():
        _call(uv, "venv", "--no-project", f"--python={sys.executable}", folder)
    pip_install = uv, "pip", "install", f"--python={python}"
    _call(*pip_install, "-r", ROOT / "pyproject.toml", *pins)
    with tempfile.TemporaryDirectory() as scratch:
        _call(uv, "build", f"--python={python}", f"--out-dir={scratch}", ROOT)  # the wheel is made from the sdist
        _call(*pip_install, "--no-deps", "--reinstall", *Path(scratch).glob("*.whl"))
    return folder


def _uv(parent: Path) -> Path:
    """uv links the files of its cache, so that environments share the gigabytes of CUDA."""
    tools = parent / "tools"
    if not (tools / "bin/uv").exists():
        _call(sys.executable, "-m", "venv", tools)
        _call(tools / "bin/pip", "install", "uv")
    return tools / "bin/uv"


def _call(*words: str | Path) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False)
    if done.returncode:
        raise SetupError(f"{' '.join(map(str, words))}\n{done.stdout}{done.stderr}")
    return done.stdout
