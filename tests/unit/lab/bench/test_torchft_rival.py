"""torchft runs in an environment of its own, and still trains what the other contenders train."""

import ast
import signal
import sys

import pytest
import torch

from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.lab.bench.harness.jobs import RecoveryCost
from elaswave.lab.bench.parts import throughput_jobs, torchft_script
from elaswave.lab.bench.parts.mttr_contenders import TORCHFT, TorchftJob
from elaswave.lab.bench.workloads import fixed_time, fixed_time_layers, handover
from elaswave.lab.bench.workloads.workload import Workload
from elaswave.lab.cli.bench import run

SMALL = {"layers": 2, "width": 8, "heads": 2, "sequence_length": 16}
CONFIGS = {
    "gpt": {"model": SMALL | {"dropout": 0.1}},
    "tied, without dropout": {"model": SMALL | {"tied": True, "dropout": 0.0}},
    "encoder": {"model": SMALL | {"name": "encoder"}, "data": {"source": "masked"}},
    "sleeping": {
        "model": {"name": f"{fixed_time_layers.__name__}:OnDevice", "layers": 3},
        "data": {"source": f"{fixed_time_layers.__name__}:Numbers"},
    },
}
STEPS = 3


class Parallel(torch.nn.Sequential):
    no_sync = torch.enable_grad

    def forward(self, *arguments):
        return self[0](*arguments)


@pytest.fixture
def handed_over(request, tmp_path, monkeypatch):
    """The config whose workload is in `tmp_path`."""
    monkeypatch.setattr(handover, "STEPS_MAX", STEPS)
    config = from_mapping(CONFIGS[request.param] | {"training": {"train_batch_size": 8, "micro_batch_size": 2}})
    handler, threads = signal.getsignal(fixed_time.HALF_SPEED), torch.get_num_threads()
    handover.hand_over(Workload(config), tmp_path)
    yield config
    signal.signal(fixed_time.HALF_SPEED, handler)
    torch.set_num_threads(threads)


@pytest.mark.parametrize("handed_over", CONFIGS, indirect=True)
def test_it_trains_to_the_bits_of_the_other_rivals(handed_over, tmp_path):
    workload, rival = Workload(handed_over), torchft_script.Model(tmp_path)
    optimizers = workload.optimizer(workload.model), torch.optim.AdamW(rival.parameters(), **rival.adamw)
    for step in range(1, STEPS + 1):
        workload.backward(Parallel(workload.model), step, [1, 3])
        torchft_script.backward(Parallel(rival), step, [1, 3])
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close([*rival.parameters()], [*workload.model.parameters()], rtol=0, atol=0)
    assert torch.equal(rival(STEPS + 1, 0), rival(1, 0))


@pytest.mark.parametrize("handed_over", ["sleeping"], indirect=True)
def test_its_layers_sleep_as_long_as_ours_and_a_signal_makes_it_a_straggler(handed_over, tmp_path, monkeypatch):
    rival, sleeps = torchft_script.Model(tmp_path), []
    with monkeypatch.context() as patch:
        patch.setattr("time.monotonic", lambda: 0.0)
        patch.setattr("time.sleep", sleeps.append)
        rival(1, 0).backward()
        signal.raise_signal(fixed_time.HALF_SPEED)
        rival(1, 0).backward()
    assert [seconds / fixed_time_layers.DEVICE_LAYER_S for seconds in sleeps] == [1, 1, 1, 2, 2, 2, 2, 2, 2, 4, 4, 4]


@pytest.mark.parametrize("handed_over", ["gpt", "sleeping"], indirect=True)
def test_what_it_runs_imports_nothing_of_ours_and_is_written_for_its_python(handed_over, tmp_path):
    for path in (TorchftJob.SCRIPT, tmp_path / "model.py"):
        nodes = [*ast.walk(ast.parse(path.read_text(), feature_version=(3, 13)))]
        names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
        names += ["." * node.level + (node.module or "") for node in nodes if isinstance(node, ast.ImportFrom)]
        assert {name.partition(".")[0] for name in names} - sys.stdlib_module_names <= {"numpy", "torch", "torchft"}
    for name in ("model.pt", "batches.pt"):
        assert torch.serialization.get_unsafe_globals_in_checkpoint(tmp_path / name) == []


def test_without_its_environment_the_benches_say_so_and_run_the_rest(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(TorchftJob, "ENVIRONMENT", tmp_path / "missing")
    cost = RecoveryCost(injected_t=1, slot=0, recovered_t=2, mttr_s=1, stall_s=0.5, healthy_step_s=0.5, back_s=None)
    result = bench("mttr", "--repetitions=1", f"--folder={tmp_path / 'mttr'}", measure_recovery=lambda *_: cost)
    assert [*result["contenders"]] == ["elaswave", "torchrun restart"]
    assert TorchftJob.LEFT_OUT in result["notes"]
    with pytest.raises(ConfigError, match="make torchft"):
        run(["mttr", "--contenders", TORCHFT])

    monkeypatch.setattr(throughput_jobs, "measure", lambda *_: [(throughput_jobs.HEALTHY, 1.0)])
    result = bench("throughput", "--jobs", "4x1", Starter=lambda *_: (tmp_path / "starter").open("w"))
    assert [*result["contenders"]] == ["elaswave, 4x1, healthy"]
    assert TorchftJob.LEFT_OUT in result["notes"]
