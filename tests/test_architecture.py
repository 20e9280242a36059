"""The rules of the house: layers, types, style, docstrings, one clock, and a start without torch."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "elaswave"
MODULES = sorted(PACKAGE.rglob("*.py"))
FRONT_DOORS = [
    PACKAGE / name
    for name in ("", "config", "launch/write_sandbox", "integrations/accelerate", "integrations/lightning")
]
"""Packages whose `__init__` names what others may use; all but the first import it, for nobody needs half of them."""
CLOCK_READERS = {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns"}
TORCH_FREE = [
    "elaswave.cli.main",
    "elaswave.config",
    "elaswave.base.topology",
    "elaswave.run.events",
    "elaswave.reports.runs",
]
TORCH_FREE += [
    "elaswave.cli.report",
    "elaswave.cli.verify",
    "elaswave.state.zero.interleaved_layout",
    "elaswave.engines.pipeline.data.microbatch",
]
TORCH_FREE += ["elaswave.control.primary.membership", "elaswave.control.node.core"]
TORCH_FREE += [
    "elaswave.cli.plan",
    "elaswave.engines.pipeline.models.shape",
    "elaswave.engines.pipeline.dvfs.backends",
    "elaswave.lab.bench.planner",
]
TORCH_FREE += ["elaswave.cli.launch", "elaswave.lab.cli.simulate", "elaswave.lab.bench.throughput"]
PURE_PACKAGES = (
    "elaswave.engines.pipeline.planner.",
    "elaswave.lab.policies",
    "elaswave.lab.simulator.",
    "elaswave.reports.",
)


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def check(*words: str) -> None:
    """Run a tool of the environment and show what it says when it complains."""
    tool = Path(sys.executable).parent / words[0]
    done = subprocess.run([str(tool), *words[1:]], cwd=ROOT, capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 0, f"{' '.join(words)}\n{done.stdout}{done.stderr}"


@cache
def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), filename=str(path))


def test_layers():
    check("lint-imports", "--no-cache")


def test_no_file_imports_in_a_circle_even_for_types_or_by_name():
    """import-linter can't tell this: its contract for circles is about packages, and ours leaves types out."""
    graph = grimp.build_graph("elaswave", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    for path in MODULES:
        module = name_of(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        imports[module] |= {*re.findall(r'import_module\("(elaswave[\w.]*)"\)', path.read_text())} - {module}
    TopologicalSorter(imports).prepare()  # raises CycleError, which names the files


def test_the_pipeline_has_few_loose_files_a_small_stage_and_one_place_that_wraps_modules():
    pipeline = PACKAGE / "engines/pipeline"
    assert len([*pipeline.glob("*.py")]) <= 12
    assert sum("elaswave.engines.pipeline.execution.stage.Stage" in imports_of(path) for path in MODULES) <= 5

    def assigned_in(path: Path) -> set[str]:
        nodes = ast.walk(parse(path))
        return {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}

    assert len(assigned_in(pipeline / "execution/stage.py")) <= 20
    assert [path.name for path in pipeline.rglob("*.py") if "forward" in assigned_in(path)] == ["transforms.py"]


def test_types():
    check("pyrefly", "check")


def test_wrong_fields_of_an_event_are_found_where_it_is_written(tmp_path):
    wrong = {
        "step=1": "missing-argument",
        "step=1, reason='', why=''": "unexpected-keyword",
        "step='', reason=''": "bad-argument-type",
        "step=1, reason=''": "",
    }
    (tmp_path / "writer.py").write_text(
        "from elaswave.run.event_fields import Left\nfrom elaswave.run.events import Recorder\n"
        + "".join(f"Recorder().emit(Left, {fields})\n" for fields in wrong)
    )
    words = ["check", "writer.py", "--config", ROOT / "pyproject.toml", "--output-format", "min-text"]
    done = subprocess.run(
        [Path(sys.executable).parent / "pyrefly", *words], cwd=tmp_path, capture_output=True, text=True, timeout=110
    )
    assert re.findall(r":(\d+):.*\[(.*)\]", done.stdout) == [
        (str(line), what) for line, what in enumerate(wrong.values(), start=3) if what
    ], done.stdout + done.stderr


def test_style():
    check("ruff", "check", "--no-cache", ".")


def test_format():
    check("ruff", "format", "--no-cache", "--check", ".")


@cache
def imports_of(path: Path) -> list[str]:
    """What a module imports, as full names."""
    found = (node for node in ast.walk(parse(path)) if isinstance(node, ast.ImportFrom))
    return [f"{node.module}.{alias.name}" for node in found for alias in node.names]


def test_every_module_says_what_it_is_for():
    wrong = []
    for path in MODULES:
        if path.name == "__init__.py" and path.parent not in FRONT_DOORS and imports_of(path):
            wrong.append(f"{name_of(path)} has imports: importing one module of a package would run them, too")
        first = (ast.get_docstring(parse(path)) or "").split("\n\n")[0].rstrip()
        if not first.endswith((".", ":", ")")):
            wrong.append(f"{name_of(path)}: the first paragraph of the docstring is not a sentence: {first!r}")
    assert wrong == []


def test_only_the_command_line_prints():
    found = [
        f"{name_of(path)}:{node.lineno}"
        for path in MODULES
        if path.parent.name != "cli"
        for node in ast.walk(parse(path))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
    ]
    assert found == []


def clock_reads(tree: ast.Module) -> Iterator[tuple[str, int]]:
    """Every use of a function of `time` that reads a clock: its name and line."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module == "time":
            yield from ((alias.name, node.lineno) for alias in node.names if alias.name in CLOCK_READERS)
        elif isinstance(node, ast.Attribute) and node.attr in CLOCK_READERS and ast.unparse(node.value) == "time":
            yield node.attr, node.lineno


def test_the_time_is_read_in_one_place():
    found = []
    for path in MODULES:
        if (
            path != PACKAGE / "base/clock.py" and PACKAGE / "lab/bench" not in path.parents
        ):  # to measure is what benches do
            found += [f"{name_of(path)}:{line} reads time.{name}" for name, line in clock_reads(parse(path))]
    assert found == [], "take a Clock as an argument, or use elaswave.base.clock.SYSTEM"


WRITING_CALLS = re.compile(
    r".*\.(write_text|write_bytes|chmod|fchmod|tofile|save_pretrained|save_file)|os\.(umask|O_CREAT)"
    r"|(torch|np|dcp)\.save|shutil\.copy(2|file|tree)?|(json|pickle)\.dump"
    r"|logging\.FileHandler|tempfile\.(NamedTemporaryFile|mkstemp)"
)
OWN_WRITES = {
    "the writers themselves, and those that give them a file's bytes": """
        base/files state/checkpoint/{folders,remote,uploads,saved_values} script/loop/main_worker/handover
        core/milestones/records""",
    "tensors and tokens, or a library's model": """
        state/checkpoint/{export,tensors,verified_reads,weights} state/mapped_tensors
        engines/pipeline/export/pretrained
        engines/pipeline/data/token_cache engines/pipeline_script/trainings integrations/deepspeed/checkpoints
        integrations/sharding/pretrained""",
    "what the script or its framework asks to write, as it would be without the job": """
        state/checkpoint/kept_file script/loop/main_worker/files
        launch/restarts/{staged_files,worker/resume_watch,worker/saves}
        launch/write_sandbox/{descriptors,folder} integrations/accelerate/{__init__,checkpoints,sharded}
        integrations/automodel/checkpoints integrations/lightning/sharded integrations/trainer/{progress,sharded_files}
        integrations/sharding/{exports,states,zero_engine} integrations/trial/written_files""",
    "the output and the code of the script, as they are": """
        cli/watched_job launch/agent/started_script launch/worker/original_modules integrations/doctor/{command,runs}
        integrations/trial/{observers,site_hook}""",
    "marks, locks, links, probes, and files of the kernel": """
        base/{file_lock,gpus,host_memory,tried_sources} cli/machine control/service/witness core/folder_trial
        engines/pipeline/dvfs/{backends,restorer} faults/{hosts,kinds} integrations/trainer/checkpoint_shards
        launch/unedited/{marks,start_seed} reports/trackers state/checkpoint/{lease,storage}""",
}
"""The modules that may write past `base.files`, by the reason for which they hold no secret or keep it rightly."""


def writes_itself(node: ast.AST) -> bool:
    """Whether a node names a function that writes a file or sets its mode, or opens a file for writing."""
    if isinstance(node, ast.Attribute):
        return WRITING_CALLS.fullmatch(f"{getattr(node.value, 'id', '')}.{node.attr}") is not None
    if isinstance(node, ast.ImportFrom):
        return any(WRITING_CALLS.fullmatch(f"{node.module}.{alias.name}") for alias in node.names)
    if not (isinstance(node, ast.Call) and ast.unparse(node.func).endswith("open")):
        return False
    given = (getattr(word, "value", None) for word in (*node.args, *(keyword.value for keyword in node.keywords)))
    return any(isinstance(mode, str) and re.fullmatch(r"[wax][bt]?\+?|r[bt]?\+b?", mode) for mode in given)


def test_one_writer_sets_the_modes_of_files_and_removes_secrets():
    writers = {
        str(path.relative_to(PACKAGE).with_suffix(""))
        for path in MODULES
        if PACKAGE / "lab" not in path.parents and any(map(writes_itself, ast.walk(parse(path))))
    }
    listed = {name for names in OWN_WRITES.values() for word in names.split() for name in _expanded(f"`{word}`")}
    assert writers == listed, "write through elaswave.base.files, and a script's values through saved_values"


def test_decisions_reports_and_the_command_start_without_torch():
    pure = [name_of(path).removesuffix(".py").replace("/", ".") for path in MODULES]
    pure = [name for name in pure if name.startswith(PURE_PACKAGES)]
    names = [name for name in [*TORCH_FREE, *pure] if not name.endswith(".__init__")]
    code = (
        "import importlib, sys\n"
        f"for name in {names!r}:\n"
        "    importlib.import_module(name)\n"
        "    assert 'torch' not in sys.modules, name + ' imports torch'\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr


OWN_LOOP = """
import sys
import torch
import elaswave as ew
with ew.join() as job:
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    job.keep(model, optimizer)
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(4, 2))):
        for batch in step:
            model(batch).sum().backward()
        optimizer.step()
print(*(name for name in sys.modules if name.startswith("elaswave.")))
"""


def test_a_loop_of_ones_own_loads_no_other_engine():
    done = subprocess.run(
        [sys.executable, "-c", OWN_LOOP], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    loaded = done.stdout.splitlines()[-1].split()
    assert "elaswave.engines.loop.engine" in loaded
    others = tuple(
        f"elaswave.{name}" for name in ("engines.pipeline", "engines.deepspeed", "state.zero", "integrations.")
    )
    assert [name for name in loaded if name.startswith(others)] == ["elaswave.integrations.catalogue"]


FRAMEWORK = re.compile(
    r"(?i:transformers|accelerate(?!d)|lightning|fabric|(?<![a-z])trl(?![a-z])|peft|deepspeed|torchtitan|automodel)|Trainer"
)
NAMES_OF_FRAMEWORKS = {  # `model.name = "deepspeed"` is stored in runs, and marks the jobs of that engine
    "elaswave/core/member.py": {
        "DEEPSPEED_MODEL_NAME",
        "the DeepSpeed engine uses the built-in transport; leave this out",
    }
}


def test_the_code_of_the_lower_layers_names_no_framework():
    found = {}
    for path in (path for name in ("base", "core", "launch", "script") for path in (PACKAGE / name).rglob("*.py")):
        nodes = [*ast.walk(parse(path))]
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        fields = (field for node in nodes if node not in docstrings for _, field in ast.iter_fields(node))
        if names := {str(field) for field in fields if isinstance(field, str | bytes) and FRAMEWORK.search(str(field))}:
            found[name_of(path)] = names
    del found["elaswave/base/releases.py"]  # it has the libraries whose models a pipeline trains
    assert found == NAMES_OF_FRAMEWORKS, "put it into integrations/catalogue.py"


def test_the_tests_have_no_packages_and_no_two_files_of_one_name():
    files = sorted((ROOT / "tests").rglob("*.py"))
    assert [name_of(path) for path in files if path.name == "__init__.py"] == []
    names = [path.name for path in files if path.name.startswith("test_")]
    assert sorted(names) == sorted(set(names))


def test_every_package_has_a_line_in_the_architecture_page():
    table = (ROOT / "docs/architecture.md").read_text()
    listed = {name for cell in re.findall(r"^\| (`.*?`) \|", table, re.M) for name in _expanded(cell)}
    packages = {f"{path.parent.relative_to(PACKAGE)}/" for path in PACKAGE.rglob("__init__.py")} - {"./"}
    assert listed - {"."} == packages


def _expanded(cell: str) -> Iterator[str]:
    """Paths of a table's cell, such as `a/`, `b/{c,d}/`."""
    for name in re.findall(r"`(.+?)`", cell):
        before, _, rest = name.partition("{")
        inner, _, after = rest.partition("}")
        yield from (before + part + after for part in inner.split(",")) if rest else (name,)


def test_ci_has_every_test_that_the_list_of_promises_names():
    named = re.findall(r"`([\w/]+\.py)::(\w+)`", (ROOT / "tests/README.md").read_text())
    assert len(named) > 10
    for path, name in named:
        (test,) = [node for node in parse(ROOT / "tests" / path).body if getattr(node, "name", "") == name]
        assert not {"slow", "pytest.mark.slow"} & {*map(ast.unparse, test.decorator_list)}, name


def test_no_helper_hides_a_module_of_python() -> None:
    """Scripts among the helpers have them all at the head of their path, and so has all that they import."""
    names = {path.stem for folder in ("support", "support/scripts") for path in (ROOT / "tests" / folder).iterdir()}
    assert not names & sys.stdlib_module_names
