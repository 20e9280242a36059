"""Settings of torch that choose a device's kernels: what changes bits between workers is off, unless it is wanted."""

import pytest
import torch
from torch import nn

import elaswave as ew
from elaswave.errors import ConfigError
from elaswave.job import loop_of

CONFIG = ("--run.progress=false",)


def chosen() -> tuple[bool, ...]:
    """What scripts choose, and what is equally reproducible either way."""
    matmul, cudnn = torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32
    return matmul, cudnn, torch.backends.cuda.mem_efficient_sdp_enabled(), torch.backends.cuda.cudnn_sdp_enabled()


def train(*, late: bool, numerics: str = "exact") -> bool:
    """Train a step; returns whether it would be checked with several workers that a batch repeats its bits."""
    model = nn.Linear(4, 2)
    torch.backends.cudnn.benchmark = not late
    with ew.join(ew.load_config(None, [*CONFIG, f"--training.numerics={numerics}"])) as job:
        model.to(job.device)
        assert torch.backends.cudnn.benchmark is (numerics == "fast" and not late)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        job.keep(model, optimizer)
        for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 4), batch_size=2), batches_per_step=4):
            for x in step:
                torch.backends.cudnn.benchmark = late
                model(x.to(job.device)).sum().backward()
            optimizer.step()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(loop_of(job).workers, "ids", ["one", "another"])
            return loop_of(job).must_check_determinism


def test_the_script_chooses_the_precision_and_the_attention():
    torch.backends.cuda.matmul.allow_tf32 = True
    try:
        before = chosen()
        assert train(late=False)
        assert chosen() == before
    finally:
        torch.backends.cuda.matmul.allow_tf32 = False


def test_kernels_that_are_chosen_by_their_speed_are_refused():
    try:
        with pytest.raises(ConfigError, match=r"cudnn.benchmark = True: kernels chosen by their speed"):
            train(late=True)
    finally:
        torch.backends.cudnn.benchmark = False


def test_with_fast_sums_the_script_chooses_all_kernels(capfd: pytest.CaptureFixture[str]):
    torch.use_deterministic_algorithms(False)  # others in this process have joined exactly before
    try:
        assert not train(late=False, numerics="fast")
        assert "training.numerics = 'fast': results are not bitwise reproducible" in capfd.readouterr().err
        assert not train(late=True, numerics="fast")
        assert not torch.are_deterministic_algorithms_enabled()
    finally:
        torch.backends.cudnn.benchmark = False


def test_parameters_on_the_gpu_of_another_worker_are_refused(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("elaswave.base.device.choose", lambda wanted, local_rank: torch.device("pretend", local_rank))
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setenv("LOCAL_RANK", "1")
    model = nn.Linear(4, 2).to("pretend")
    loader = torch.utils.data.DataLoader(torch.ones(8, 4))

    def begin() -> None:
        with ew.join(ew.load_config(None, [*CONFIG])) as job:
            job.keep(model)
            next(job.steps(loader, batches_per_step=4))

    with pytest.raises(ConfigError, match=r"pretend:0.* is the GPU of another worker.*job\.device"):
        begin()


@pytest.mark.parametrize("numerics", ["exact", "fast"])
def test_a_script_that_insists_on_the_attention_of_cudnn_is_told_why_there_is_none(numerics: str):
    """torch's `check_cudnn_deterministic` bars it in the strict mode."""
    torch.use_deterministic_algorithms(False)
    with (
        pytest.raises(RuntimeError) as caught,
        ew.join(ew.load_config(None, [f"--training.numerics={numerics}"])) as job,
    ):
        raise RuntimeError(f"No available kernel. Aborting execution on {job.device}.")
    assert ("cuDNN's attention" in str(getattr(caught.value, "__notes__", ""))) is (numerics == "exact")
