"""The wheel has all that a job needs and nothing else, and works far from the checkout, with any build of Python."""

import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
BUILT = shutil.ignore_patterns("__pycache__", "*.so")
AS_OF_CONDA = """
import fcntl, os, signal
for module in (fcntl, os, signal):
    for name in list(vars(module)):
        if any(word in name.lower() for word in ("pidfd", "memfd", "mfd_", "seal")):
            delattr(module, name)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
"""
WITHOUT_CHECKOUT = """
import sys
sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in getattr(finder, "__module__", "")]
"""
"""An editable install would supply the deleted folders from the checkout."""
KILL = '[[fault]]\nwhat = "kill"\nranks = [0]\nstep = 3\nphase = "forward"\n'
LAYERS = [ROOT / "configs/train/gpt_tiny.toml", "--training.steps=6", "--parallelism.stages=2"]
JOBS = {
    "layers": ["launch", "--workers=4", "--spares=0", *LAYERS],
    "loop": ["run", "--workers=2", "--spares=1", ROOT / "tests/support/scripts/package_loop_script.py"],
    "sharded": ["run", "--workers=3", "--spares=1", ROOT / "tests/support/scripts/package_sharded_script.py"],
}


@pytest.fixture(scope="module")
def sources(tmp_path_factory) -> Path:
    """What the Dockerfile copies into its image, and nothing else."""
    folder = tmp_path_factory.mktemp("sources")
    lines = (ROOT / "docker/Dockerfile").read_text().splitlines()
    for _, *names, target in (line.split() for line in lines if line.startswith("COPY ")):
        for name in names:
            if (ROOT / name).is_dir():
                shutil.copytree(ROOT / name, folder / target, symlinks=True, ignore=BUILT)
            else:
                shutil.copy(ROOT / name, folder / target)
    return folder


@pytest.fixture(scope="module")
def wheel(sources) -> Path:
    command = [*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(sources / "dist"), str(sources)]
    subprocess.run(command, check=True, timeout=250, capture_output=True)
    (built,) = (sources / "dist").glob("elaswave-*.whl")
    return built


def test_the_wheel_has_every_file_of_the_package_and_no_other(sources, wheel):
    wanted = {
        os.path.relpath(os.path.join(folder, name), sources)
        for folder, _, names in os.walk(sources / "elaswave", followlinks=True)
        for name in names
    } | {"elaswave_torchrun.py"}
    packed = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    compiled = {name for name in packed if name.endswith(".so")}
    programs_in_c = {name for name in wanted if name.endswith((".c", ".h"))}
    assert packed - compiled - programs_in_c == wanted - programs_in_c
    assert len(compiled) == (sources / "pyproject.toml").read_text().count("[[tool.setuptools.ext-modules]]")


@pytest.mark.timeout(900)
def test_demo_and_report_work_from_the_installed_wheel_with_the_python_of_conda(wheel, tmp_path):
    site = tmp_path / "site"
    subprocess.run([*PIP, "install", "--no-deps", "--target", str(site), str(wheel)], check=True, timeout=110)
    (site / "sitecustomize.py").write_text(AS_OF_CONDA)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ELASWAVE_")}
    environment["PYTHONPATH"] = str(site)

    def run(*words) -> str:
        done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=400)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    where = "import os, elaswave; print(elaswave.__file__, hasattr(os, 'pidfd_open'))"
    assert run(sys.executable, "-c", where).split() == [str(site / "elaswave/__init__.py"), "False"]
    unrelated = "import sys, torch.distributed.run; print(*sorted(name for name in sys.modules if 'elaswave' in name))"
    assert "elaswave" not in run(sys.executable, "-c", unrelated).split(), "other jobs under torchrun are left alone"
    command = site / "bin/elaswave"
    assert "bitwise identical" in run(command, "demo", "--workers", "3")
    (faulty,) = (tmp_path / "runs").glob("*demo*")
    (faulty / "report.html").unlink()
    run(command, "report", faulty)
    assert (site / "elaswave/reports/page.css").read_text().strip() in (faulty / "report.html").read_text()
    assert json.loads(run(command, "report", "--json", faulty))["recoveries"]
    assert "rank" in run(command, "plan", "configs/train/gpt_tiny.toml", "--devices", "4", "--lose", "3")


@pytest.fixture(scope="module")
def product_alone(wheel, tmp_path_factory) -> Path:
    """The installed wheel without the add-on and the lab."""
    site = tmp_path_factory.mktemp("product_alone")
    subprocess.run([*PIP, "install", "--no-deps", "--target", str(site), str(wheel)], check=True, timeout=110)
    shutil.rmtree(site / "elaswave/integrations")
    shutil.rmtree(site / "elaswave/lab")
    (site / "sitecustomize.py").write_text(WITHOUT_CHECKOUT)
    return site


@pytest.mark.parametrize("engine", JOBS)
def test_each_engine_survives_a_kill_without_the_add_on_and_the_lab(engine, product_alone, tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ELASWAVE_")}
    environment |= {"PYTHONPATH": f"{product_alone}{os.pathsep}{ROOT / 'tests'}", "COMPLETE_AT": "4"}

    def run(*words) -> subprocess.CompletedProcess:
        return subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=250)

    assert "No module named" in run(sys.executable, "-c", "import elaswave.integrations").stderr
    (verb, *words), command = JOBS[engine], product_alone / "bin/elaswave"
    (tmp_path / "kill.toml").write_text(KILL)
    done = run(command, verb, "--faults=kill.toml", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(run(command, "report", "--json", "latest").stdout)
    assert report["ok"]
    assert len(report["recoveries"]) == 1
