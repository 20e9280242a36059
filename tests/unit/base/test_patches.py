"""Whatever replaces or looks into foreign code is declared, has its targets, and says what to install if not."""

import ast
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from elaswave.base import patches
from elaswave.base.patches import PACKAGE, declared_patches
from elaswave.cli import doctor
from elaswave.errors import ConfigError

DECLARED = list(declared_patches())
LOOKS_INSIDE = re.compile(
    r"\b(_getframe|_current_frames|currentframe|walk_stack|settrace|setprofile|addaudithook|f_locals|meta_path|pythonapi"
    r"|get_objects|live_instances|get_referents|get_referrers|cell_contents|replace_everywhere|AfterImport|mock)\b"
)
SETTINGS = ("sys.argv", "sys.excepthook", "sys.last_exc", "sys.last_value", "tempfile.tempdir", "os.environ")
SETTINGS += ("torch.backends.", "torch.utils.deterministic.")
"""What Python and torch offer to be set."""
OPTIONAL = {"triton", "nemo-automodel", "bitsandbytes", "torchao", "cuda-internals", "gpu-gate"}
PARTS = {
    "base/heap.py": "its callers declare what they do with it",
    "config/readers.py": "python-internals",
    "engines/pipeline/layers/code_variables.py": "pipeline-internals",
    "engines/pipeline/layers/copying.py": "pipeline-internals",
    "engines/pipeline/layers/trial_pass.py": "pipeline-internals",
    "engines/pipeline/optimizer/scheduler_state.py": "pipeline-internals",
    "engines/pipeline/handles/attempt.py": "pipeline-internals",
    "engines/pipeline_script/variables.py": "loop-inspection",
    "engines/sharded/fsdp/held_tensors.py": "fsdp-resharding",
    "engines/sharded/fsdp/meshes.py": "fsdp-resharding",
    "engines/sharded/fsdp/unit_collectives.py": "fsdp-resharding",
    "integrations/interface/loops/batch_route.py": "script-loop",
    "integrations/ranks/stale_tensors.py": "rank-group",
    "launch/agent/local_agent.py": "torchrun-agent",
    "launch/worker/import_hooks.py": "its callers declare what they do with it",
    "integrations/trial/site_hook.py": "trial-start",
    "launch/write_sandbox/descriptors.py": "write-sandbox",
    "launch/restarts/worker/safe_restarts.py": "atomic-save",
    "script/loop/main_worker/main_tasks.py": "main-worker-questions",
    "script/loop/running/places.py": "script-variables",
    "script/variables/iterators.py": "script-loop",
    "script/variables/operands.py": "loop-inspection",
    "script/variables/structure.py": "loop-inspection",
    "script/variables/tracking/nodes.py": "script-variables",
    "script/variables/tracking/pages.py": "script-variables",
}


def patching_lines(source):
    """Lines that look into the interpreter, assign to something imported, or change the class of an object."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    foreign = {
        (alias.asname or alias.name).partition(".")[0]
        for node in imports
        for alias in node.names
        if not (getattr(node, "module", None) or alias.name).startswith("elaswave")
    }
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "delattr"):
            if ast.unparse(node.args[0]).partition(".")[0] in foreign:
                yield node.lineno
        elif isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load):
            target = ast.unparse(node)
            is_foreign = target.partition(".")[0] in foreign and not target.startswith(SETTINGS)
            if is_foreign or node.attr in ("__class__", "__bases__", "__code__", "f_lineno"):
                yield node.lineno
        elif LOOKS_INSIDE.fullmatch(getattr(node, "attr", None) or getattr(node, "id", "")):
            yield node.lineno


def test_no_file_patches_without_a_declaration():
    declaring = {str(path) for path, _ in DECLARED}
    files = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py")}
    patching = {
        name for name, path in files.items() if not name.startswith("lab/") and any(patching_lines(path.read_text()))
    }
    assert patching - declaring - PARTS.keys() == set()


@pytest.mark.parametrize(
    "source",
    [
        "import torch\ntorch.Tensor.item = None",
        "from torch import nn\nsetattr(nn.Module, name, None)",
        "def f():\n    import os as system\n    del system.stat",
        "thing.__class__ = Other",
        "import sys\nsys._getframe()",
        "from gc import get_objects\nget_objects()",
    ],
)
def test_a_patch_is_recognized(source):
    assert any(patching_lines(source))


def test_every_patch_has_a_name_of_its_own_and_is_checked():
    assert len({patch.name for _, patch in DECLARED}) == len(DECLARED)
    for path, patch in DECLARED:
        if path.name == "internals.py":  # see test_internals.py
            continue
        assert f"{patch.name.upper().replace('-', '_')}.check()" in (PACKAGE / path).read_text()


@pytest.mark.parametrize("target", ["torch:Tensor.gone", "torch.gone:Tensor", "torch.optim:*.gone"])
def test_a_missing_target_is_one_error_with_the_release_to_install(target, monkeypatch):
    patch = replace(DECLARED[0][1], name="new", replaces=(target,), tested="torch")
    with pytest.raises(ConfigError, match=r"has no torch\.\S*gone.* patch new needs; pip install .*'torch==2"):
        patch.check()
    assert "new" not in patches.in_use

    monkeypatch.setattr(doctor, "declared_patches", lambda: [(Path(), patch), (Path(), replace(patch, replaces=()))])
    assert [finding.level for finding in doctor.patch_findings()] == ["ok"]
    monkeypatch.setattr(doctor, "installed", lambda package: "9.0")
    missing, untested = doctor.patch_findings()
    assert f"has no {target.replace(':', '.')}" in missing.found
    assert untested.found == "torch 9.0 is not tested"


def test_a_missing_package_is_not_taken_for_another_release(monkeypatch):
    patch = replace(DECLARED[0][1], name="new", replaces=("torch.gone:Tensor",), tested="accelerate")
    monkeypatch.setattr(patches, "installed", lambda package: None)
    with pytest.raises(ConfigError, match=r"accelerate.* is not installed.*pip install .*accelerate"):
        patch.check()


def test_a_patch_that_is_first_used_at_shutdown_refuses_no_release():
    code = """
import os
from elaswave.base.patches import Patch

def batches(patch, write=os.write):
    try:
        yield
    finally:
        patch.check()
        write(1, b"closed")

unfinished = batches(Patch(name="late", reads=("types:FrameType.f_lasti",), reason="", tested="python", switch=""))
next(unfinished)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120)
    assert done.stdout == "closed"
    assert done.stderr == ""


def test_importing_elaswave_changes_nothing_outside_of_a_worker():
    code = """
import elaswave, torch
elaswave.Job, elaswave.load_config(None, [])
from support.patches import changed_attributes, in_use
assert not in_use() and not [*changed_attributes()], (in_use(), [*changed_attributes()])
"""
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[2], check=True, timeout=120)


@pytest.mark.slow
def test_all_targets_are_there():
    """Every other test of a patch checks its targets, too. Only `base/kernels/test_in_triton.py` can import Triton."""
    wanted = f"not {{patch.package, patch.name}} & {OPTIONAL}"
    missing = f"{{patch.problem() for _, patch in declared_patches() if {wanted}}}"
    command = [
        sys.executable,
        "-c",
        f"import support.frameworks.titan_on_cpu; from elaswave.base.patches import *; print({missing})",
    ]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True, timeout=250
    )
    assert done.stdout.splitlines()[-1] == "{None}"
