"""torchtitan survives failures with the bits of one worker, and shares checkpoints with plain torchtitan."""

import os
import pickle
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.titan_data import write_data
from support.torchrun_job import ROOT, TrainJob, run_to_end
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

SCRIPT = str(ROOT / "tests/support/titan_script.py")
LOGGED = re.compile(r"((?:validate )?step: +\d+ +loss: +\S+(?: +grad_norm: +\S+)?)")
# Plain torchtitan draws its seed. With some seeds, a router's biases are back at zero when a test looks at them.
PLAIN = ("--parallelism.spmd_backend=partial_dtensor", "--training.disable_cuda_graphs", "--debug.seed=1")
slow = pytest.mark.slow


class Titan:
    """Runs torchtitan; each name has a dump folder of its own."""

    def __init__(self, folder: Path, data: Path, config: str, *options: str) -> None:
        self.folder = folder
        self._words = [SCRIPT, "--module=support.titan_recipes", f"--config={config}", *options]
        self._environment = {"TITAN_DATA": str(data), "HF_HOME": str(data / "cache"), "HF_HUB_OFFLINE": "1"}
        self._runs = 0

    def train(self, name, workers, *options, faults=(), status=0, meanwhile=None, **environment) -> str:
        self._runs += 1
        command = [*self._words, f"--dump_folder={self.folder / name}", *options]
        course = {"faults": faults, "status": status, "meanwhile": meanwhile}
        return run_to_end(
            self.folder / f"job-{self._runs}", workers, command, self._environment | environment, **course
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

    def check_same(self, name: str, other: str, step: int = 12, tolerance: float = 0.0) -> None:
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
def test_the_main_worker_is_killed_and_nothing_differs_from_one_worker(tmp_path: Path, data: Path):
    """It is killed when the others can take over its loaders from their states."""
    titan = Titan(tmp_path, data, "llama", "--validator.enable", "--metrics.enable_tensorboard")
    expected = logged(titan.train("alone", 1))
    shown = titan.train("hit", 2, faults=[([0], "forward", 11)], ELASWAVE_SPARES="0")
    assert logged(shown) == expected
    assert len(expected) == 12 + 3
    titan.check_same("hit", "alone")
    boards = [EventAccumulator(str(path)).Reload() for path in (tmp_path / "hit/tb").rglob("events*")]
    assert max(event.step for board in boards for event in board.Scalars("grad_norm")) == 12
    assert set() < logged(titan.train("hit", 1, "--checkpoint.load_step=10")) < expected
    titan.check_same("hit", "alone")


@slow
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
def test_checkpoints_samples_and_routers_are_those_of_plain_torchtitan(tmp_path: Path, data: Path):
    exact = "--training.global_batch_size=4", "--training.mixed_precision_param=float32", "--training.steps=7"
    titan = Titan(tmp_path, data, "experts", *PLAIN, *exact, "--checkpoint.interval=3")
    assert "keeps its 2 processes" in titan.train("plain", 2, ELASWAVE_OWN_PROCESSES="1")
    full = "--checkpoint.no-initial-load-model-only"
    titan.train("elastic", 1, f"--checkpoint.initial_load_path={tmp_path}/plain/checkpoint/step-3", full)
    titan.check_same("plain", "elastic", step=7, tolerance=5e-3)
    assert titan.checkpoint("elastic", 7)["tensors"]["layers.0.moe.expert_bias_E"].abs().max() > 0
    source = f"--checkpoint.initial_load_path={tmp_path}/elastic/checkpoint/step-6"
    titan.train("back", 2, source, full, ELASWAVE_OWN_PROCESSES="1")
    titan.check_same("back", "elastic", step=7, tolerance=5e-3)


@slow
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
def test_a_checkpoint_with_sharded_experts_resumes_with_expert_parallelism(tmp_path: Path, data: Path):
    titan = Titan(
        tmp_path, data, "four_experts", *PLAIN, "--parallelism.expert_parallel_degree=2", "--training.steps=7"
    )
    assert "experts are sharded like all other weights, as 2 doesn't divide 1" in titan.train("run", 1)
    assert titan.train("run", 2, "--checkpoint.load_step=5").count("another expert parallelism, or none") == 1


@slow
def test_a_replacement_joins_and_a_stopped_job_resumes(tmp_path: Path, data: Path):
    def stop(job: TrainJob, agent) -> None:
        killed = job.wait("fault", timeout_s=120)
        since = job.events.index(killed)
        job.wait_running(job.wait("joined", since, timeout_s=120)["epoch"], 2, since)
        agent.send_signal(signal.SIGTERM)

    titan = Titan(tmp_path, data, "llama", "--training.steps=5000", "--lr_scheduler.total_steps=5000")
    shown = titan.train("hit", 2, faults=[([1], "forward", 6)], status=128 + signal.SIGTERM, meanwhile=stop)
    (step,) = {*re.findall(r"The same command resumes from \S+step-(\d+)", shown)}
    last = int(step) + 2
    for name in ("hit", "alone"):
        titan.train(name, 1, f"--training.steps={last}")
    titan.check_same("hit", "alone", step=last)


@slow
def test_finite_data_ends_the_training_and_the_validation(tmp_path: Path, data: Path):
    finite = "--dataloader.no-infinite", "--training.steps=99", "--validator.enable", "--validator.steps=-1"
    titan = Titan(tmp_path, data, "llama", *finite)
    shown = titan.train("three", 3, ELASWAVE_SPARES="0")
    assert "Ran out of data" in shown
    assert logged(shown) == logged(titan.train("alone", 1)) != set()


@slow
def test_a_pipeline_is_named_and_keeps_its_processes(tmp_path: Path, data: Path):
    """With torch 2.13, torchtitan's own pipeline then fails in its first step."""
    pipeline = "--parallelism.pipeline_parallel_degree=2", "--training.steps=1", "--checkpoint.no-enable"
    shown = Titan(tmp_path, data, "llama", *PLAIN).train("stages", 2, *pipeline, status=int(torch.__version__ < "2.14"))
    assert "not elastic: parallelism.pipeline_parallel_degree = 2" in shown
    assert "keeps its 2 processes" in shown


@slow
def test_deepep_and_symmetric_memory_are_not_elastic_and_flex_attention_has_large_tiles(data: Path):
    """Their kernels need GPUs, so no job runs."""
    command = [sys.executable, "-m", "support.titan_refusals"]
    variables = os.environ | {"TITAN_DATA": str(data), "PYTHONPATH": str(ROOT / "tests")}
    shown = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=200, check=True).stdout
    assert {"standard:", "deepep: DeepEPTokenDispatcher"} <= {*shown.splitlines()}
    assert {"tp 1:", "tp 2: compile.enable_async_tensor_parallel tp_gemm_backend = dist_gemm"} <= {*shown.splitlines()}
    assert {"tiles 32 x 32:", "tiles 64 x 128: flex attention is not autotuned"} <= {*shown.splitlines()}
