"""Adapters reach a job only through the interface that `interface/__init__.py` describes."""

import ast
import re
from pathlib import Path

import pytest

from elaswave.integrations.interface import catching_up, checkpointing, framework_loop, runtime

FOLDER = Path(runtime.__file__).parents[1]
INTERFACE = ("interface/", "ranks/", "unedited/", "trial/", "doctor/")  # the last three install and observe adapters
OF_ENGINES = ("sharding/", "deepspeed/", "accelerate/sharded.py", "lightning/sharding_options.py")
OF_ENGINES += ("trainer/sharded_", "trainer/request.py", "trainer/generation.py", "trainer/shard_io.py")
OF_ENGINES += ("ewc_trainer.py",)
"""These translate options, models and files of sharding for an engine, so they know that engine."""
MAY_IMPORT = (
    "integrations job.Job script.loop.steps.step.Step script.loop.kind launch.worker.arrival",
    "base config errors run state launch.launch_settings.adopt_timeout",  # utilities, which know no job
    "launch.worker.import_hooks",  # installs classes
    "script.data.streams script.data.epochs.BatchPosition script.once_store.Span script.loop.main_worker.trackers",
    "script.data.order.length_of script.data.batches.digest_with_objects",
    "script.assigned script.data.batch_size script.variables.undo.Undo script.variables.objects.is_of_script",
    "engines.sharded.grid engines.sharded.fsdp.dtensors.local_slice_of",
)
"""Through none of these but the first does an adapter get at a member, a loop or an engine."""
INSIDE_OF_JOB = {"member", "engine", "_member", "_loop", "_engine", "_has_begun"}


def trespasses(source: str) -> list[str]:
    allowed = tuple(f"elaswave.{name}." for line in MAY_IMPORT for name in line.split())
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported = [f"{prefix}{alias.name}." for alias in node.names]
            names += [name for name in imported if name.startswith("elaswave.") and not name.startswith(allowed)]
        elif isinstance(node, ast.Attribute) and node.attr in INSIDE_OF_JOB:
            names.append(ast.unparse(node))
    return names


def test_no_adapter_goes_past_the_interface():
    files = [str(path.relative_to(FOLDER)) for path in FOLDER.rglob("*.py")]
    adapters = [file for file in files if not file.startswith(INTERFACE + OF_ENGINES)]
    assert "transformers.py" in adapters
    assert [(file, name) for file in adapters for name in trespasses((FOLDER / file).read_text())] == []


@pytest.mark.parametrize(
    "source", ["from elaswave.job import loop_of", "import elaswave.core.member", "job.member.step", "step._loop"]
)
def test_a_way_past_it_is_recognized(source):
    assert trespasses(source)


def test_its_description_names_all_of_it():
    page = (FOLDER / "interface/__init__.py").read_text()
    names = [name for kind in (runtime.Runtime, runtime.ShardedRuntime) for name in vars(kind) if name[0] != "_"]
    for module in (catching_up, checkpointing, framework_loop):
        names += re.findall(r"^def ([a-z]\w*)", Path(module.__file__).read_text(), re.MULTILINE)
    assert [name for name in names if f"`{name}`" not in page] == []
