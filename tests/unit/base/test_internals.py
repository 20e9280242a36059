"""Every private name of another library is declared, and a release that lacks or has changed one is noticed."""

import ast
import inspect
import re
import sys
from dataclasses import replace
from functools import cache
from importlib import import_module, metadata
from pathlib import Path

import pytest
from support.private_names import OwnClasses, foreign_names, private_parts

from elaswave.base import foreign_code, patches
from elaswave.base.foreign_code import source_digest
from elaswave.base.patches import PACKAGE, Patch, declared_patches
from elaswave.base.releases import all_tested, install_advice, requirement
from elaswave.base.tried_sources import TRIAL_VARIABLE
from elaswave.errors import ConfigError
from elaswave.integrations.doctor.comparison import Row
from elaswave.integrations.doctor.script import remember_if_proven
from elaswave.integrations.lightning_names import STANDALONE_NAMES
from elaswave.integrations.trial.probe import _untested_sources_in_use

DECLARED = [(str(path), patch) for path, patch in declared_patches()]
INTERNALS = {patch.name.removesuffix("-internals"): patch for path, patch in DECLARED if "/internals.py" in path}
CHECKED_FOR = {
    "": "python numpy torch",
    "communicator/torch_group": "gloo",
    "launch/agent/": "torchrun",
    "launch/restarts/agent/": "torchrun",
    **dict.fromkeys(("script/data/streams", "script/data/sharded_stream"), "datasets"),
    **dict.fromkeys(("engines/pipeline/", "state/zero/imitation"), "pipeline"),
    **dict.fromkeys(("engines/pipeline/models/", "engines/pipeline/export/"), "models"),
    "engines/sharded/": "fsdp",
    **dict.fromkeys(("engines/deepspeed/", "integrations/deepspeed/"), "deepspeed"),
    "integrations/interface/launched": "accelerate",
    "integrations/interface/single_gpu": "cuda",
    "integrations/accelerate": "accelerate accelerator accelerator-tp datasets",
    "integrations/transformers": "accelerate trainer",
    "integrations/train": "accelerate trainer trl",
    "integrations/trl/": "accelerate trainer trl",
    "integrations/lightning": "lightning",
    "integrations/sharding/": "fsdp pretrained peft",
    "integrations/lightning/sharding_options": "fsdp",
    "integrations/interface/accelerate_state": "accelerate accelerator",
    "integrations/torchtitan/": "fsdp torchtitan",
    "integrations/automodel/": "fsdp automodel",
}
"""By the beginning of a file's path: the declarations that are checked when it is used, besides its own patches."""
OWN_NAMES = {"_next_batch", "_has_begun", "_journal_entry", "_take_journal_results", "_count_first"}
OWN_NAMES |= {"_load_ahead", "_elaswave_origin", "_elaswave_preparation"}
OWN_NAMES |= {"_before_backward", "_pass", "_round_hooks", "_begin_pass_anew", "_began_s"}
OWN_NAMES |= {"_is_finite", "_earlier_buffers"}
OWN_NAMES |= {"_pauses", "_counts_first", "_pause_between_rounds", "_held", "_supply_ranks", "_stand_in"}
"""Of elaswave's objects, and unlike any of a library."""
NOT_RELIED_ON = {
    "integrations/trainer/checkpoints.py": "_internal_call",  # an argument of the public `save_model`
    "engines/pipeline/models/stored_weights.py": "_is_hf_initialized",  # only saves drawing values that are overwritten
    "engines/pipeline/export/tensors.py": "_is_hf_initialized",  # likewise
    # of elaswave's own objects
    "config/training.py": "_kept_folder",
    "integrations/ewc_trainer.py": "_given_job",
    "control/service/node.py": "_index _has_left",
    "engines/sharded/checkpoints.py": "_checkpoints _manifest _member",
    "engines/sharded/training.py": "_weight",
    "engines/sharded/gradients/loss_weighting.py": "_weight",
    "engines/sharded/collectives/process_group.py": "_engine",
    "integrations/accelerate/loaders.py": "_settings",
    "integrations/lightning/package.py": "_update_fabric_loader",
    "integrations/interface/runtime.py": "_any_loaded",
    "integrations/interface/loops/script_loop.py": "_next_number _last_counts",
    "integrations/sharding/zero_engine.py": "_zero3_consolidated_16bit_state_dict",
    "integrations/sharding/zero_parameters.py": "_z3_optimizer _hp_mapping _hp_grad",
    "integrations/trainer/sharded_zero.py": "_zero3_consolidated_16bit_state_dict",
    "launch/agent/fork_server.py": "_copier",
    "launch/worker/node_client.py": "_send _send_hello",
    "launch/write_sandbox/folder.py": "_list_writable",
    "script/data/whole_stream.py": "_iterator",
    "script/loop/running/tracing.py": "_call _call_reflected _traced",
    "script/variables/tracking/transfer.py": "_use _value_",  # the latter is a documented name of enums
    "engines/pipeline/layers/unknown.py": "_absorb _name _answer",
    # keys, and parts of names
    "engines/pipeline/data/files.py": "_data_files",
    "integrations/interface/process_group.py": "_functional_collectives _compile",
    "integrations/unedited/frameworks.py": "_tensor",
    "integrations/ranks/stale_tensors.py": "_tensor",
    "engines/sharded/optimizers/quantized.py": "_codes _scales",
    "integrations/automodel/settings.py": "_target_",
    "integrations/interface/loops/batchwise.py": "_skipped",
    "integrations/trainer/metrics.py": "_num_tokens _flos _tokens _items _training",
    "integrations/trainer/steps.py": "_flos _tokens _items _training",
    "integrations/trl/metrics.py": "_terminated_length",
    "state/checkpoint/manifests.py": "_name_or_path",
    "reports/sinks.py": "_s",
    "engines/pipeline/layers/code_variables.py": "_GLOBAL",
    "script/loop/checkpoints/resume.py": "_hooks",
    "reports/summary.py": "_s _t",
    "script/variables/values.py": "_hooks_with_kwargs _hooks_always_called",
    # treated specially where they occur, and not missed otherwise
    "integrations/interface/data_parallel.py": "_distributed",
    "base/unpickling.py": (
        "_core _reconstruct _utils _rebuild_tensor_v2 _get_layout _load_from_bytes _state_dict_utils "
        "_rebuild_tensor_v3 _frombuffer _internal"
    ),
    "script/variables/tracking/nodes.py": "_frozen_import _bit_generator",
    "script/variables/names.py": "_contextlib _utils _VariableFunctions",
    "script/data/own_iteration.py": "_get_iterator",
    "launch/worker/gpu_gate.py": "_get_device_properties",
    "launch/agent/gpu_questions.py": "_get_device_properties",
    "base/log.py": "_pytree",
    "launch/worker/import_hooks.py": "_io",
    "state/numerics/exemptions.py": (
        "_ctc_loss _adaptive_avg_pool2d _adaptive_avg_pool3d _upsample_bilinear2d_aa _upsample_bicubic2d_aa "
        "_embedding_bag_dense"
    ),
    "launch/worker/late_compiler.py": "_use_grad",
    "launch/agent/output.py": "_stdout_tail _stderr_tail",
    "state/checkpoint/tensors.py": "torch.distributed.checkpoint._fsspec_filesystem:FsspecReader",
    "state/state_copies.py": "_foreach_clone",
    "script/loop/steps/shared_batches.py": "_c10d_functional",
    "script/variables/library_objects.py": "_queue _weakrefset _frozen_importlib",
    "integrations/catalogue.py": "_metric_attributes",
    "script/variables/structure.py": "_collections _io _libs _global_ _hooks",
    "script/variables/kinds.py": (
        "_cython_ _libs _thread _multiprocessing _distributed _profiler _abc _lru_cache_wrapper _json "
        "_struct _regex _ArrayFunctionDispatcher _pydantic_core _csv"
    ),
}
SUBCLASSES = ("transformers", "accelerate", "lightning.trainer", "lightning.fabric", "lightning.sharded")
"""Modules of `elaswave.integrations` with classes that derive from a framework's."""


@cache
def sources():
    paths = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py")}
    return {name: path.read_text() for name, path in paths.items() if not name.startswith("lab/")}


def patches_for(file):
    names = [name for start, names in CHECKED_FOR.items() if file.startswith(start) for name in names.split()]
    return [*map(INTERNALS.get, names), *(patch for path, patch in DECLARED if path == file)]


def declared_for(file):
    declared = {*OWN_NAMES, *NOT_RELIED_ON.get(file, "").split()}
    for target in (target for patch in patches_for(file) for target in patch.targets):
        module, _, path = target.partition(":")
        declared |= {*private_parts(target), f"{module}:{path.partition('.')[0]}", ":".join(module.rsplit(".", 1))}
    return declared | {name.replace(*names) for name in declared for names in STANDALONE_NAMES.items()}


def test_every_private_name_of_another_library_is_declared():
    trees = {file: ast.parse(source) for file, source in sources().items()}
    classes = OwnClasses(trees.values())
    undeclared = [
        f"{file}: {name}"
        for file, tree in trees.items()
        for name in {*foreign_names(tree, classes)} - declared_for(file)
    ]
    assert not undeclared, f"declare these in an internals.py, or add them to NOT_RELIED_ON: {undeclared}"


@pytest.mark.parametrize(
    "source",
    [
        "trainer._new",
        "getattr(trainer, '_new', None)",
        "Trainer(_new=1)",
        "from torch._new import public",
        "import torch._new",
        "class Ours(Theirs):\n def f(self): self._new += 1",
        "class Ours(Theirs):\n def _new(self): super()._new()",
        "class Ours:\n def f(self, other): self._new = other._new",
    ],
)
def test_a_private_name_is_recognized(source):
    (name,) = foreign_names(ast.parse(source), OwnClasses([]))
    assert "_new" in name


@pytest.mark.parametrize("adapter", SUBCLASSES)
def test_overridden_private_names_are_declared_and_replaced_methods_have_digests(adapter):
    """The text of a subclass doesn't tell which of its members are the framework's."""
    module = import_module(f"elaswave.integrations.{adapter}")
    file = str(Path(module.__file__).relative_to(PACKAGE))
    source = sources()[file]
    classes = [kind for _, kind in inspect.getmembers(module, inspect.isclass) if kind.__module__ == module.__name__]
    bases = {base for kind in classes for base in kind.__mro__[:-1] if not base.__module__.startswith("elaswave")}
    assert bases
    rewritten = {target.rpartition(".")[2] for patch in patches_for(file) for target in patch.rewrites}
    for name in {*re.findall(r"(?:    def |self\.)(_[a-z]\w*)", source)}:
        if any(foreign_code.exists(f"{base.__module__}:{base.__name__}.{name}") for base in bases):
            assert name in declared_for(file)
            assert name in rewritten or f"def {name}(" not in source or f"super().{name}" in source


@pytest.mark.parametrize("name", INTERNALS)
def test_a_declaration_is_used_and_fits_the_installed_release(name):
    patch = INTERNALS[name]
    constant = patch.name.upper().replace("-", "_")
    assert any(constant in source for file, source in sources().items() if "/internals.py" not in file)
    if name in ("cuda", "automodel", "torchtitan"):  # they need another build, environment or process
        return
    assert patch.problem() is None, {target: source_digest(target) for target in patch.rewrites}


def test_only_tensor_parallelism_needs_the_tested_source_of_its_method(monkeypatch):
    """LLaMA-Factory and axolotl pin releases of Accelerate that differ in nothing else."""
    adapter = import_module("elaswave.integrations.accelerate")
    monkeypatch.setattr(patches, "in_use", {})
    monkeypatch.setattr(patches, "source_digest", lambda name: "" if "_prepare_tp" in name else source_digest(name))
    assert [INTERNALS[name].problem() for name in ("accelerate", "accelerator", "trainer")] == [None] * 3
    with pytest.raises(ConfigError, match="has untested changes"):
        adapter.Accelerator._prepare_tp(None)


LIBRARY = '''
class Base:
    def __init__(self):
        self._inherited: int = 0


class Trainer(Base):
    def __init__(self):
        self._loss, self._step = 0, 0

    def _clip(self):
        return self._loss  # as after self._loss = 0

    def _run(self, steps: int):
        """Train."""
        for step in range(steps):
            print(f"{step:>{steps}} of {'all'!r}")
        self._clip()


class Other:
    def __init__(self):
        self._loss = 0
'''
OF_LIBRARY = Patch(
    name="library",
    reads=("library:Trainer.{_loss, _clip}",),
    rewrites={"library:Trainer._run": ("97349a30",)},
    reason="",
    tested="transformers",
    switch="",
)


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(patches, "in_use", {})
    yield (tmp_path / "library.py").write_text
    sys.modules.pop("library", None)
    foreign_code._source_of.cache_clear()


@pytest.mark.parametrize("is_imported", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("self._loss, ", "self._losses, ", "has no library.Trainer._loss"),
        ("def _clip", "def _clip_norm", "has no library.Trainer._clip"),
        ("def _run", "def run", "has no library.Trainer._run"),
        ("range(steps)", "range(steps + 1)", "has untested changes"),
        ("self._clip()", "    self._clip()", "has untested changes"),
        ('"""Train."""', "# trains", None),
        ("steps: int)", "\n        steps: float,\n    ) -> None", None),
    ],
)
def test_a_change_of_a_library_is_noticed(old, new, problem, is_imported, install):
    install(LIBRARY.replace(old, new))
    if is_imported:
        import_module("library")
    if problem:
        with pytest.raises(ConfigError, match=f"{problem}(, .*; pip install |; .* `elaswave doctor SCRIPT`)"):
            OF_LIBRARY.check()
    else:
        assert OF_LIBRARY.problem() is None, source_digest("library:Trainer._run")
        assert ("library" in sys.modules) == is_imported


def test_a_changed_method_is_accepted_once_the_doctor_has_proven_it(install, tmp_path, monkeypatch):
    install(LIBRARY.replace("range(steps)", "range(steps + 1)"))
    monkeypatch.setattr("elaswave.integrations.trial.probe.in_use", patches.in_use)
    with monkeypatch.context() as trial:
        trial.setenv(TRIAL_VARIABLE, "folder")
        OF_LIBRARY.check()
    assert _untested_sources_in_use() == [], "the script has only imported it"
    _trainer = object.__new__(import_module("library").Trainer)
    sources = _untested_sources_in_use()
    same, bits = Row("size of an update", "1", "1", "agrees in 12 steps"), Row("bitwise identical", "", "yes")
    rough, problem = replace(same, remark="within a factor of 1.5"), Row("evaluation", "1", "2", is_problem=True)
    for rows in ([same], [bits], [rough, bits], [same, bits, problem]):
        assert remember_if_proven(sources, rows).is_problem
    (tmp_path / "state").write_text("no folder")
    assert "can't be written" in remember_if_proven(sources, [same, bits]).remark
    assert OF_LIBRARY.problem() == patches.UNTESTED
    (tmp_path / "state").unlink()
    assert not remember_if_proven(sources, [same, bits]).is_problem
    assert OF_LIBRARY.problem() is None
    install(LIBRARY.replace("range(steps)", "range(steps + 2)"))
    foreign_code._source_of.cache_clear()
    assert OF_LIBRARY.problem() == patches.UNTESTED


def test_a_name_may_move_to_a_base_and_is_needed_only_for_its_class(install):
    install(LIBRARY)
    assert replace(OF_LIBRARY, reads=("library:Trainer._inherited",)).problem() is None
    patch = replace(OF_LIBRARY, reads=("library:Trainer._inherited", "library:Other._new"))
    del sys.modules["library"]
    assert "Other._new" in patch.for_classes({"Other"}).problem()
    assert "library" not in sys.modules, "a check may run in the middle of another import of that library"
    assert patch.for_classes({"Trainer"}).problem() is None


@pytest.mark.parametrize("package", sorted(all_tested().keys() - {"python"}))
def test_the_advice_never_leaves_the_installed_release_in_place(package, monkeypatch):
    newest = all_tested()[package]
    for version, words in (
        ("99.0", f"'{requirement(package)}'"),
        (f"{newest}.post1", f"'{package}=={newest}'"),
        (newest, f"--force-reinstall --no-deps '{package}=={newest}'"),
    ):
        monkeypatch.setattr(metadata, "version", {package: version}.get)
        assert install_advice(package) == f"pip install {words}"
