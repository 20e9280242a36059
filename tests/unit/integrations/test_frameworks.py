"""Scripts that don't import elaswave get the elastic classes of a framework, also below other libraries' classes."""

import inspect
import subprocess
import sys
from types import ModuleType, SimpleNamespace

import pytest
from support.lazy import Lazy

from elaswave.errors import ConfigError
from elaswave.integrations.unedited import assigned_methods, frameworks
from elaswave.launch.agent.started_script import StartedScript

elastic_lightning, lightning = Lazy("elaswave.integrations.lightning"), Lazy("lightning")


def test_a_class_is_replaced_by_name_and_below_the_classes_of_other_libraries(monkeypatch: pytest.MonkeyPatch):
    class Framework:
        pass

    class Plain(Framework):
        def train(self, steps=1):
            return ["plain"]

    class Elastic(Plain):
        def train(self, *args, job=None):
            return ["elastic", *super().train(*args)]

    class Inner(Plain):
        pass

    class OfLibrary(Plain):
        def train(self):
            return ["library", *super().train()]

    Plain.__module__ = Inner.__module__ = "framework.core"
    Elastic.__module__ = "elaswave.integrations.framework"
    module = ModuleType("script")
    module.Known = Plain
    monkeypatch.setitem(sys.modules, "script", module)
    monkeypatch.setitem(sys.modules, Plain.__module__, SimpleNamespace(helper=len))
    monkeypatch.setitem(sys.modules, Elastic.__module__, SimpleNamespace())
    frameworks.replace_class(Plain, Elastic)
    assert str(inspect.signature(Elastic.train)) == "(self, steps=1, *args, job=None)"  # ms-swift reads it  # noqa: TID251
    assert 'return ["plain"]' in inspect.getsource(Elastic.train)  # axolotl edits it, and compiles it
    assert sys.modules[Elastic.__module__].helper is len
    assert module.Known is Elastic
    assert OfLibrary().train() == ["library", "elastic", "plain"]
    assert Inner().train() == ["plain"]


def test_what_a_library_assigns_runs_within_the_elastic_method(monkeypatch: pytest.MonkeyPatch):
    class Plain:
        def evaluate(self):
            return ["plain"]

    class Mixin:
        def evaluate(self):
            return ["elastic", *super().evaluate()]

    class Elastic(Mixin, Plain):
        pass

    def wrap(word):
        before = Elastic.evaluate
        Elastic.evaluate = lambda self: [word, *before(self)]
        return before

    def calls():
        assigned_methods.move_assigned_methods()
        return " ".join(Elastic().evaluate())

    monkeypatch.setattr(assigned_methods, "_overrides", [])
    assigned_methods.watch_assignments(Plain, Elastic)
    assert calls() == "elastic plain"
    Elastic.evaluate = lambda _: ["compiled"]  # as axolotl does
    assert calls() == calls() == "elastic compiled"
    original = wrap("first")
    wrap("second")
    assert calls() == "elastic second first compiled"
    wrap("third")
    assert calls() == "elastic third second first compiled"
    Elastic.evaluate = original
    assert calls() == "elastic compiled"


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(
            "frameworks.make_elastic_on_import(); import lightning, accelerate, sys;"
            "assert 'elaswave.integrations.lightning' in sys.modules;"
            "assert accelerate.Accelerator.__module__ == 'elaswave.integrations.accelerate'",
            marks=pytest.mark.slow,
        ),
        "import sys; from importlib.util import find_spec; frameworks.make_elastic_on_import('accelerate');"
        "assert find_spec('accelerate') and 'accelerate' not in sys.modules;"
        "from accelerate import Accelerator; assert Accelerator.__module__ == 'elaswave.integrations.accelerate'",
        pytest.param(
            "import elaswave.auto; from transformers import Seq2SeqTrainer, Trainer;"
            "assert Seq2SeqTrainer.__module__ == Trainer.__module__ == 'elaswave.integrations.transformers'",
            marks=pytest.mark.slow,
        ),
    ],
    ids=["lightning brings accelerate with it", "others have only looked for it", "a module that imports another"],
)
def test_a_framework_is_replaced_when_it_is_imported(text: str):
    subprocess.run([sys.executable, "-c", f"from elaswave.integrations.unedited import frameworks; {text}"], check=True)


@pytest.mark.parametrize("name", ["accelerate", pytest.param("transformers", marks=pytest.mark.slow)])
def test_a_script_may_import_an_elastic_class_itself_after_all(name: str):
    kind = {"accelerate": "Accelerator", "transformers": "Trainer"}[name]
    text = f"import elaswave.auto, elaswave.integrations.{name} as ours, {name}; assert {name}.{kind} is ours.{kind}"
    subprocess.run([sys.executable, "-c", text], check=True)


@pytest.mark.parametrize(
    ("text", "elastic"),
    [
        ("import torch", False),
        ("# start it with elaswave run", False),
        ("import torch, elaswave as ew", True),
        ("def main():\n    from elaswave.integrations.transformers import Trainer", True),
        ("lazy import elaswave", True),
        ("import mine", True),
    ],
)
def test_a_script_that_imports_elaswave_itself_is_left_alone(text, elastic, tmp_path):
    (tmp_path / "mine.py").write_text("import elaswave")
    (tmp_path / "train.py").write_text(text)
    assert StartedScript([str(tmp_path / "train.py")]).imports.uses_elaswave is elastic


@pytest.mark.parametrize(
    ("text", "is_used"),
    [("lazy from accelerate import Accelerator", True), ("lazy from accelerate.utils import set_seed", False)],
)
def test_a_lazy_import_of_accelerate_counts_as_a_plain_one(text, is_used, tmp_path):
    (tmp_path / "train.py").write_text(text)
    assert StartedScript([str(tmp_path / "train.py")]).imports.uses_framework is is_used


IN_LOADER = """
import multiprocessing, os

if __name__ == "__main__":
    from elaswave.integrations.unedited import rank_variables

    rank_variables.install()
    rank_variables.hidden_variables.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="2", MASTER_PORT="1")
    os.environ["RANK"] = "0"
    process = multiprocessing.get_context("forkserver").Process()
    process.start()
    process.join(60)
    os.system('echo "shell [$LOCAL_RANK]"')
else:
    print("loader", os.environ["LOCAL_RANK"], os.environ["LOCAL_WORLD_SIZE"], "MASTER_PORT" in os.environ, flush=True)
"""


def test_the_process_of_a_loader_finds_the_rank_variables_that_the_script_finds(tmp_path):
    (script := tmp_path / "train.py").write_text(IN_LOADER)
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=100, check=True)
    assert {*done.stdout.splitlines()} == {"loader 0 2 False", "shell []"}, done.stderr


def test_lightning_takes_the_devices_of_the_whole_job_in_each_worker(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "8")
    taken = [
        elastic_lightning.devices_of_worker(*given) for given in (("auto", 1), (1, 1), (8, 1), (4, 2), ([0, 1], 4))
    ]
    assert taken == ["auto", 1, "auto", "auto", "auto"]
    assert [elastic_lightning.devices_of_worker(text, 4) for text in ("0,1", "2, 3,", " 2")] == ["auto"] * 3
    with pytest.raises(ConfigError, match=r"devices = 4: the job has 8 workers with a device each.*'auto'"):
        elastic_lightning.devices_of_worker(4, 1)
    assert elastic_lightning.elastic_strategy("ddp_find_unused_parameters_true") == elastic_lightning.NAME
    with pytest.raises(ConfigError, match=r"strategy = 'deepspeed': is not elastic"):
        elastic_lightning.elastic_strategy("deepspeed")
