"""The environments of the matrix: a few that cover the corners of what `pyproject.toml` accepts."""

import functools
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
EXTRAS = ("transformers", "lightning", "deepspeed")
REPORTED = ("torch", "transformers", "accelerate", "lightning", "deepspeed", "numpy")
INSTALL_TIMEOUT_S = 3600


class SetupError(Exception):
    """An environment could not be made."""


@dataclass(frozen=True, kw_only=True)
class Environment:
    name: str
    python: str
    from_conda: tuple[str, ...] | None = None  # packages of conda-forge beside Python; None for a plain venv
    extras: tuple[str, ...] = EXTRAS
    pins: tuple[str, ...] = ()
    overrides: tuple[str, ...] = ()  # in place of what any package requires
    resolution: str = "highest"
    refuses: tuple[str, ...] = ()  # jobs that can't work there


ENVIRONMENTS = (
    # Earlier releases of transformers don't work with the oldest torch.
    Environment(
        name="oldest", python="3.11", pins=("transformers==5.25.0",), resolution="lowest-direct", refuses=("sharded",)
    ),
    Environment(
        name="py312",
        python="3.12",
        from_conda=("pytorch=2.13=cpu*",),
        pins=("transformers==5.20.0", "deepspeed==0.19.*"),
    ),
    Environment(
        name="py313",
        python="3.13",
        from_conda=("pytorch=2.14=cpu*",),
        pins=("transformers==5.22.*", "deepspeed==0.19.*"),
    ),
    Environment(
        name="py314", python="3.14", from_conda=(), pins=("torch==2.15.*", "transformers==5.24.*", "deepspeed==0.19.*")
    ),
    Environment(name="newest", python="3.15", from_conda=()),
)


def install(environment: Environment, parent: Path) -> Path:
    """Make an environment unless it exists, and install a new wheel of the checkout there; returns its folder."""
    folder = parent / environment.name
    python = folder / "bin/python"
    uv = _uv(parent)
    if not python.exists():
        if environment.from_conda is None:
            _call(uv, "venv", "--no-project", f"--python={environment.python}", folder)
        else:
            packages = f"python={environment.python}", "pip", *environment.from_conda
            _call(_conda(), "create", "-y", "-p", folder, "--override-channels", "-c", "conda-forge", *packages)
    pip_install = uv, "pip", "install", f"--python={python}"
    # As requirements of their own, so that "lowest-direct" takes the lower bounds that the file names.
    requirements = "-r", ROOT / "pyproject.toml", *(f"--extra={extra}" for extra in environment.extras)
    overrides = folder / "overrides.txt"
    overrides.write_text("\n".join(environment.overrides))
    options = f"--resolution={environment.resolution}", f"--overrides={overrides}"
    _call(*pip_install, *options, *requirements, *environment.pins)
    _call(*pip_install, "--no-deps", "--reinstall", _wheel(uv, python, environment.python))
    return folder


def releases(folder: Path) -> dict[str, str]:
    """Of Python and of the packages that matter."""
    program = (
        "import platform, sys; from importlib.metadata import version;"
        "print(platform.python_version(), *map(version, sys.argv[1:]))"
    )
    return dict(zip(("Python", *REPORTED), _call(folder / "bin/python", "-c", program, *REPORTED).split(), strict=True))


def _wheel(uv: Path, python: Path, release: str) -> Path:
    """The wheel of the checkout, made from its sdist, once for each release of Python."""
    folder = Path(_scratch().name) / release
    if not any(folder.glob("*.whl")):
        _call(uv, "build", f"--python={python}", f"--out-dir={folder}", ROOT)
    return next(folder.glob("*.whl"))


@functools.cache
def _scratch() -> tempfile.TemporaryDirectory:
    """A folder that lasts as long as this process."""
    return tempfile.TemporaryDirectory()


def _uv(parent: Path) -> Path:
    """uv links the files of its cache, so that environments share the gigabytes of CUDA."""
    tools = parent / "tools"
    if not (tools / "bin/uv").exists():
        _call(sys.executable, "-m", "venv", tools)
        _call(tools / "bin/pip", "install", "uv")
    return tools / "bin/uv"


def _conda() -> str:
    for name in ("micromamba", "mamba", "conda"):
        if path := shutil.which(name):
            return path
    raise SetupError("needs micromamba, mamba or conda on the PATH")


def _call(*words: str | Path) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False)
    if done.returncode:
        raise SetupError(f"{' '.join(map(str, words))}\n{done.stdout}{done.stderr}")
    return done.stdout
