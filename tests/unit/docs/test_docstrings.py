"""Public names are documented, and the examples in their docstrings run."""

import inspect
import re
import subprocess
import sys

import pytest
from support.api_reference import ENTRIES, docstrings, example_of, example_scripts, framework_docstrings, members

import elaswave

# torch is imported once; each example gets a fork, as a script is a process of its own
RUN_ALL = """
import gc, os, pathlib, runpy, sys
import torch._dynamo, torch.distributed.fsdp, elaswave.job

gc.freeze()
for path in sorted(pathlib.Path().absolute().glob("*/example.py")):
    if os.fork() == 0:
        os.chdir(path.parent)
        runpy.run_path(str(path), run_name="__main__")
        sys.stdout.flush()
        os._exit(0)
    if os.wait()[1] == 0:
        (path.parent / "passed").touch()
"""


@pytest.mark.parametrize("source", [docstrings, pytest.param(framework_docstrings, marks=pytest.mark.slow)])
def test_every_example_runs(source, tmp_path):
    scripts = example_scripts(source())
    assert len(scripts) > 4
    for title, script in scripts.items():
        (tmp_path / title).mkdir()
        (tmp_path / title / "example.py").write_text(script)
    done = subprocess.run([sys.executable, "-c", RUN_ALL], cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert [title for title in scripts if not (tmp_path / title / "passed").exists()] == [], done.stderr


@pytest.mark.parametrize("entry", [entry for entry in ENTRIES if entry.prefix], ids=lambda entry: entry.title)
def test_every_public_method_has_a_docstring_and_is_in_an_example(entry):
    examples = "\n".join(example_scripts(docstrings()).values())
    for name, function, _ in members(entry):
        assert function.__doc__, name
        assert re.search(rf"\b({entry.prefix}|step)\.{name}\b", examples), name


def test_the_reference_has_all_that_a_job_offers():
    listed = {name for entry in ENTRIES if entry.prefix == "job" for name, _, _ in members(entry)}
    offered = {name for name in dir(elaswave.Job.__new__(elaswave.Job)) if name[0] != "_"}
    assert listed == offered


@pytest.mark.parametrize("function", [elaswave.join, elaswave.load_config, elaswave.LayerSpec])
def test_functions_of_the_package_explain_every_argument(function):
    assert example_of(function.__doc__)
    for name in inspect.signature(function).parameters:  # noqa: TID251
        assert re.search(rf"`{name}`|^\s+{name}: ", function.__doc__, re.MULTILINE), name
