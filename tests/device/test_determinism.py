"""A run takes the fastest deterministic attention; an unedited script may use operations that aren't deterministic."""

from pathlib import Path

import pytest
import torch
from support.fused_attention import Kernels, atomic_cumsum
from torch import nn
from torch.nn import attention as registry
from torch.nn import functional
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.core.joining import SoloClient
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.settings import choose_attention
from elaswave.job import loop_of
from elaswave.launch.worker.status import this_worker
from elaswave.state.numerics import threads
from elaswave.state.numerics.exemptions import exemptions

DEVICE = torch.device("pretend", 0)


@pytest.fixture(autouse=True)
def _as_in_a_new_process():
    threads.pin_threads(1, exactly=False)
    torch.use_deterministic_algorithms(False)
    yield
    exemptions.remove()


@pytest.fixture
def kernels(monkeypatch):
    kernels = Kernels(monkeypatch)
    yield kernels
    registry.restore_flash_attention_impl(_raise_warn=False)
    kernels.library = None


def attend(x, dropout=0.0):
    x = x.view(-1, 2, 2, 2)
    return functional.scaled_dot_product_attention(x, x, x, dropout_p=dropout)


def train(*settings, steps=4, layer=attend, after_step=lambda job, optimizer: None, loaded=None):
    """The last weights. `loaded`: what `job.save` has written of the model, the optimizer and the step."""
    torch.manual_seed(0)
    model = nn.Linear(8, 8)
    with ew.join(ew.load_config(None, ["--run.progress=false", "--elasticity.script_state=off", *settings])) as job:
        model.to(job.device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        if loaded:
            model.load_state_dict(loaded[0])
            optimizer.load_state_dict(loaded[1])
        job.keep(model, optimizer)
        loader = DataLoader(torch.randn(80, 8), 2)
        for step in job.steps(loader, batches_per_step=2, steps=steps, after=loaded[2] if loaded else 0):
            for x in step:
                layer(model(x.to(job.device))).square().mean().backward()
            optimizer.step()
            after_step(job, [model.state_dict(), optimizer.state_dict(), step.number])
        return model.weight.detach().cpu()


def test_a_new_run_takes_the_fast_kernel_and_leaves_torch_as_it_was(kernels):
    train()
    assert kernels.calls[-12:] == ["FA3"] * 12
    assert registry.current_flash_attention_impl() is None
    attend(torch.ones(8, device=DEVICE))
    assert kernels.calls[-1] == "FA2"


@pytest.mark.parametrize("fault", ["noisy", "wrong", "refuses", "unloadable", "dropout"])
def test_what_the_fast_kernel_cannot_do_has_the_bits_of_torch(fault, kernels, capfd):
    dropout = 0.1 * (fault == "dropout")
    kernels.fault = fault
    weights = train(layer=lambda x: attend(x, dropout))
    assert ("flash_attn_3 can't be loaded (undefined symbol)" in capfd.readouterr().err) == (fault == "unloadable")
    kernels.release = None
    assert torch.equal(weights, train(layer=lambda x: attend(x, dropout)))


def attend_packed(x, dropout=0.0):
    x, bounds = x.view(-1, 2, 2), torch.tensor([0, 1, 4], dtype=torch.int32).to(DEVICE)
    arguments = bounds, bounds, 3, 3, dropout, True, False
    return torch.ops.aten._flash_attention_forward(x, x, x, *arguments, window_size_left=1, window_size_right=0)[0]


@pytest.mark.parametrize(("fault", "expected"), [("", "FA3"), ("noisy", "FA2"), ("dropout", "FA2")])
def test_packed_documents_reach_the_fast_kernel_after_its_trial(fault, expected, kernels):
    kernels.fault = fault
    train(layer=lambda x: attend_packed(x, 0.1 * (fault == "dropout")))
    assert kernels.calls[-12:] == [expected] * 12


def test_with_fast_numerics_a_pipeline_gives_it_only_packed_documents_and_needs_no_equal_bits(kernels):
    kernels.fault = "noisy"
    assert choose_attention(ew.load_config(None, ["--training.numerics=fast"]), DEVICE) == "FA3"
    x = torch.randn(2, 8).to(DEVICE).requires_grad_()
    attend_packed(x)
    attend(x)
    assert kernels.calls[-2:] == ["FA3", "cuDNN"]


def test_an_implementation_that_the_script_activates_stays(kernels):
    train(after_step=lambda job, saved: registry.activate_flash_attention_impl("FA3"))
    assert registry.current_flash_attention_impl() == "FA3"
    kernels.calls.clear()
    train()
    assert registry.current_flash_attention_impl() == "FA3"
    assert set(kernels.calls) == {"FA3"}


@pytest.mark.parametrize("release", [None, "3.0.0"])
@pytest.mark.parametrize("stored", ["checkpoint", "optimizer"])
def test_a_stored_run_keeps_its_attention(stored, release, kernels, tmp_path: Path):
    def save(job, saved):
        if saved[2] == 2:
            job.save(tmp_path / "own.pt", saved)

    kernels.release = release
    weights = train(f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=2", after_step=save)
    kernels.release = "3.0.0"
    if stored == "checkpoint":
        resumed = train(f"--checkpoint.resume={tmp_path / 'step-00000002'}")
    else:
        resumed = train(loaded=torch.load(tmp_path / "own.pt"))
    assert torch.equal(resumed, weights)
    assert torch.equal(train(), weights) == bool(release)


def train_pipeline(*settings):
    """The digests of a GPT's steps, by step."""
    sizes = [
        "--model.layers=1",
        "--model.width=8",
        "--model.heads=2",
        "--model.sequence_length=4",
        "--training.steps=4",
    ]
    config = ew.load_config(None, ["--run.progress=false", "--training.train_batch_size=2", *sizes, *settings])
    digests = {}

    class Digests:
        def on_step_committed(self, event):
            digests[event["step"]] = event["digest"]

    with ew.join(config, callbacks=[Digests()]) as job:
        model = job.pipeline(build_model(config.model, 0), build_dataset(config))
        optimizer = job.shard(optimizer_maker(config.optimizer), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
    return digests


@pytest.mark.parametrize(("release", "name"), [(None, "FA2"), ("3.0.0", "FA3")])
def test_a_pipeline_takes_the_fast_kernel_and_a_stored_one_keeps_its_own(release, name, kernels, tmp_path, capfd):
    kernels.release = release
    digests = train_pipeline(f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=2")
    assert kernels.calls[-6:] == [name] * 6
    assert registry.current_flash_attention_impl() is None
    for kernels.release in ("3.0.0", None):
        is_gone = bool(release and not kernels.release)
        resumed = train_pipeline(f"--checkpoint.resume={tmp_path / 'step-00000002'}", "--checkpoint.save_last=false")
        assert (resumed[4] != digests[4]) == is_gone
        assert ("has computed its attention with FA3" in capfd.readouterr().err) == is_gone


def test_flash_attention_4_is_the_second_choice_on_hopper_and_a_run_keeps_it(kernels, tmp_path: Path):
    kernels.packages = ["flash_attn_4"]
    weights = train(f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=2")
    assert kernels.calls[-1] == "FA4"
    kernels.fault = "noisy"
    train()
    assert kernels.calls[-1] == "FA2"
    kernels.fault = ""
    kernels.packages.append("flash_attn_3")
    assert torch.equal(train(f"--checkpoint.resume={tmp_path / 'step-00000002'}"), weights)
    assert kernels.calls[-1] == "FA4"
    train()
    assert kernels.calls[-1] == "FA3"


def test_a_run_that_has_lost_its_attention_is_told(kernels, tmp_path: Path, capfd):
    train(f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=2", steps=2)
    kernels.release = None
    train(f"--checkpoint.resume={tmp_path / 'step-00000002'}")
    assert capfd.readouterr().err.count("attention with FA3, which is not installed for this device") == 1


def test_workers_join_with_the_release_of_the_fast_kernel(kernels, monkeypatch):
    offered = []
    join = SoloClient.join
    monkeypatch.setattr(SoloClient, "join", lambda self, **given: offered.append(given) or join(self, **given))
    train(steps=1)
    train("--training.numerics=fast", steps=1)
    assert [given["versions"].get("flash_attn_3") for given in offered] == ["3.0.0", None]


def test_fast_numerics_leave_the_attention_to_the_script(kernels):
    train()
    kernels.calls.clear()
    train("--training.numerics=fast")
    assert set(kernels.calls) == {"cuDNN"}


@pytest.fixture
def _atomic_cumsum():
    libraries = [atomic_cumsum()]
    yield
    exemptions.remove()
    libraries.clear()


@pytest.mark.usefixtures("_atomic_cumsum")
def test_only_an_unedited_script_may_use_an_operation_without_a_deterministic_kernel(kernels, monkeypatch, capfd):
    def layer(x):
        return attend(x.cumsum(1))

    with pytest.raises(RuntimeError, match="does not have a deterministic implementation"):
        train(layer=layer)
    monkeypatch.setattr(this_worker, "is_unedited", True)
    noise = []
    train(layer=layer, after_step=lambda job, saved: noise.append(loop_of(job).gradients.is_noisy))
    assert capfd.readouterr().err.count("aten::cumsum has no deterministic kernel") == 1
    assert noise == [True] * 4
    assert "cuDNN" not in kernels.calls
    assert torch.get_deterministic_debug_mode() == threads.STRICT
