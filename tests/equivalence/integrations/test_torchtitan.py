"""torchtitan survives failures with the bits of one worker, and goes on from checkpoints of plain torchtitan."""

import os
import pickle
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.frameworks.titan_data import write_data
from support.torchrun_job import ROOT, run_to_end
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

SCRIPT = str(ROOT / "tests/support/scripts/titan_script.py")
LOGGED = re.compile(r"((?:validate )?step: +\d+ +loss: +\S+(?: +grad_norm: +\S+)?)")
# Plain torchtitan draws its seed. With some seeds, a router's biases are back at zero when a test looks at them.
PLAIN = ("--parallelism.spmd_backend=partial_dtensor", "--training.disable_cuda_graphs", "--debug.seed=1")
slow = pytest.mark.slow


class Titan:
    """Runs torchtitan; each name has a dump folder of its own."""

    def __init__(self, folder: Path, data: Path, config: str, *options: str) -> None:
        self.folder = folder
        self._words = [SCRIPT, "--module=support.frameworks.titan_recipes", f"--config={config}", *options]
        self._environment = {"TITAN_DATA": str(data), "HF_HOME": str(data / "cache"), "HF_HUB_OFFLINE": "1"}
        self._runs = 0

    def train(self, name, workers, *options, faults=(), **environment) -> str:
        self._runs += 1
        command = [*self._words, f"--dump_folder={self.folder / name}", *options]
        return run_to_end(
            self.folder / f"job-{self._runs}", workers, command, self._environment | environment, faults=faults
        )

    def checkpoint(self, name: str, step: int) -> dict:
        """Weights, optimizer, schedule, counters and the tokens that each loader has next."""
        dcp_to_torch_save(self.folder / name / f"checkpoint/step-{step}", self.folder / "whole.pt")
        state = torch.load(self.folder / "whole.pt", weights_only=False)
        loaders = {key: pickle.loads(data) for key, data in state.pop("dataloader").items() if key != "world_size"}
        positions = {key: loader["dataset_state"]["inputs_buffer"] for key, loader in loaders.items()}
        optimizer = {key: value for key, value in state.pop("optimizer").items() if torch.is_tensor(value)}
        state.pop("elaswave", None)
        return {"positions": positions, "tensors": state | optimizer}

    def check_same(self, name: str, other: str, step: int, tolerance: float = 0.0) -> None:
        first, second = self.checkpoint(name, step), self.checkpoint(other, step)
        assert first["positions"].keys() == second["positions"].keys() != set()
        for key, tokens in first["positions"].items():  # a loader that has resumed may be one document ahead
            assert all(token == other for token, other in zip(tokens, second["positions"][key], strict=False))
        torch.testing.assert_close(first["tensors"], second["tensors"], rtol=tolerance, atol=tolerance)


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("data")
    write_data(folder)
    return folder


def logged(shown: str) -> set[str]:
    return {*LOGGED.findall(shown)}


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("config", "option", "least"),
    [
        ("llama", "--parallelism.data_parallel_replicate_degree=2", 1),
        ("llama", "--parallelism.tensor_parallel_degree=2", 2),
        ("four_experts", "--parallelism.expert_parallel_degree=2", 2),
        ("experts", "--parallelism.tensor_parallel_degree=2", 2),
    ],
)
def test_other_layouts_survive_and_resume_on_other_workers(config, option, least, tmp_path: Path, data: Path):
    titan = Titan(tmp_path, data, config, option, "--training.steps=7", "--training.disable_cuda_graphs")
    expected = logged(titan.train("few", least))
    shown = titan.train("hit", 4, faults=[([1], "forward", 2)], ELASWAVE_SPARES="0")
    assert logged(shown) == expected
    titan.check_same("hit", "few", step=7)
    titan.train("few", 2, "--checkpoint.load_step=5")
    titan.check_same("hit", "few", step=7)


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("config", "options"),
    [
        ("four_experts", ["--training.global_batch_size=4"]),
        ("four_experts", ["--training.global_batch_size=2", "--parallelism.tensor_parallel_degree=2"]),
        ("experts_in_pieces", ["--training.global_batch_size=2", "--parallelism.context_parallel_degree=2"]),
    ],
    ids=["ep", "ep-tp", "ep-cp"],
)
def test_one_model_parallel_group_survives_and_trains_as_plain_torchtitan(config, options, tmp_path: Path, data: Path):
    common = "--parallelism.expert_parallel_degree=2", "--training.mixed_precision_param=float32", "--training.steps=7"
    titan = Titan(tmp_path, data, config, *PLAIN, *common, *options, "--checkpoint.interval=3", "--validator.enable")
    plain = titan.train("plain", 2, ELASWAVE_OWN_PROCESSES="1")
    loading = (
        f"--checkpoint.initial_load_path={tmp_path}/plain/checkpoint/step-3",
        "--checkpoint.no-initial-load-model-only",
    )
    shown = titan.train("elastic", 2, *loading, faults=[([1], "forward", 5)], ELASWAVE_SPARES="0")
    assert "a model-parallel group lacks rank 1, so the job waits" in shown
    titan.check_same("plain", "elastic", step=7, tolerance=1e-3)
    assert titan.checkpoint("elastic", 7)["tensors"]["layers.0.moe.expert_bias_E"].abs().max() > 0
    assert {line for line in logged(plain) if "step:  4" in line} <= logged(shown)


@slow
def test_finite_data_ends_the_training_and_the_validation(tmp_path: Path, data: Path):
    finite = "--dataloader.no-infinite", "--training.steps=99", "--validator.enable", "--validator.steps=-1"
    titan = Titan(tmp_path, data, "llama", *finite)
    shown = titan.train("three", 3, ELASWAVE_SPARES="0")
    assert "Ran out of data" in shown
    assert logged(shown) == logged(titan.train("alone", 1)) != set()


@slow
def test_deepep_and_symmetric_memory_are_not_elastic_and_flex_attention_has_large_tiles(data: Path):
    """Their kernels need GPUs, so no job runs."""
    command = [sys.executable, "-m", "support.frameworks.titan_refusals"]
    variables = os.environ | {"TITAN_DATA": str(data), "PYTHONPATH": str(ROOT / "tests")}
    shown = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=200, check=True).stdout
    assert {"standard:", "deepep: DeepEPTokenDispatcher"} <= {*shown.splitlines()}
    assert {"tp 1:", "tp 2: compile.enable_async_tensor_parallel tp_gemm_backend = dist_gemm"} <= {*shown.splitlines()}
    assert {"tiles 32 x 32:", "tiles 64 x 128: flex attention is not autotuned"} <= {*shown.splitlines()}
