"""NeMo Automodel survives failures with the bits of one worker, and trains what it trains alone; `make automodel`."""

import json
import os
import re
import signal
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support import warm
from support.agents import COLD
from support.frameworks.automodel_data import COMPONENTS, write_data, write_recipe
from support.torchrun_job import ROOT, TrainJob, run_to_end

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:.*invalid escape sequence:SyntaxWarning"),  # in torchao
    pytest.mark.skipif(not find_spec("nemo_automodel"), reason="see `make automodel`"),
]

SCRIPT = str(ROOT / "tests/support/scripts/automodel_script.py")
LORA = f"--peft._target_={COMPONENTS}._peft.lora.PeftConfig", "--peft.target_modules=*_proj", "--peft.dropout=0.1"
FLOAT32 = "--model.torch_dtype=float32", "--distributed.mp_policy.param_dtype=float32"
PARALLEL = "--distributed.ep_size=2", "--step_scheduler.max_steps=4", "--step_scheduler.ckpt_every_steps=2"
QUICK = {"TORCH_COMPILE_DISABLE": "1", "ELASWAVE_FORK_SERVER": "0"}  # compiling, and importing twice, take most time
BIAS = "model.layers.1.mlp.gate.e_score_correction_bias"


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("data")
    write_data(folder)
    return folder


class Automodel:
    """Runs a recipe; each name has a folder of checkpoints of its own."""

    def __init__(self, folder: Path, data: Path, *options: str, model: str = "llama", **environment: str) -> None:
        self.folder = folder
        self._words = [SCRIPT, str(write_recipe(folder, data, model)), *options]
        self._environment = {"HF_HOME": str(data / "cache"), "HF_HUB_OFFLINE": "1", "ELASWAVE_SPARES": "0"}
        self._environment["PYTHONPATH"] = ":".join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        self._environment |= environment
        self._runs = 0

    def train(self, name, workers, *options, faults=(), status=0, meanwhile=None, **environment) -> str:
        self._runs += 1
        command = [*self._words, f"--checkpoint.checkpoint_dir={self.folder / name}", *options]
        course = {"faults": faults, "status": status, "meanwhile": meanwhile, "timeout_s": 400}
        environment = self._environment | environment
        course["launcher"] = COLD if QUICK.keys() <= environment.keys() else warm.TORCHRUN  # imports read one of them
        return run_to_end(self.folder / f"job-{self._runs}", workers, command, environment, **course)

    def logged(self, name: str) -> dict:
        """By step and name; a step that was repeated may be there twice."""
        rows = [json.loads(line) for path in (self.folder / name).glob("*.jsonl") for line in path.open()]
        names = ("loss", "val_loss", "grad_norm", "lr", "epoch", "num_label_tokens")
        return {(row["step"], "loss" in row, key): row[key] for row in rows for key in names if key in row}

    def weights(self, name: str) -> dict:
        """Whole ones, or the adapter."""
        folder = self.folder / name / "LATEST/model"
        (path,) = *folder.glob("consolidated/*.safetensors"), *folder.glob("adapter_model.safetensors")
        return load_file(path)

    def check_close(self, name: str, other: str) -> None:
        """In float32; `name` may have begun later. Automodel exports the first worker's weights in bfloat16."""
        logged = self.logged(name)
        assert logged == pytest.approx({key: self.logged(other)[key] for key in logged}, rel=1e-4) != {}
        torch.testing.assert_close(self.weights(name), self.weights(other), rtol=0.01, atol=1e-3, check_dtype=False)

    def check_same(self, name: str, other: str) -> None:
        assert self.logged(name) == self.logged(other) != {}
        torch.testing.assert_close(self.weights(name), self.weights(other), rtol=0, atol=0)


def test_it_trains_as_plain_automodel_and_survives_failures_in_checkpoints(tmp_path: Path, data: Path):
    from transformers import AutoModelForCausalLM

    run = Automodel(tmp_path, data, "--distributed.activation_checkpointing=true")
    assert "keeps its 2 processes" in run.train("plain", 2, ELASWAVE_OWN_PROCESSES="1")
    run.train("alone", 1)
    assert run.logged("alone") == pytest.approx(run.logged("plain"), rel=0.02)

    shown = run.train("hit", 3, AUTOMODEL_KILLS="1:save_model:3 0:publish:7")
    assert len([*(tmp_path / "hit").glob("killed-*")]) == 2
    assert "step 8 | epoch 2" in shown
    run.check_same("hit", "alone")
    _, report = AutoModelForCausalLM.from_pretrained(
        tmp_path / "hit/LATEST/model/consolidated", output_loading_info=True
    )
    assert not any(report.values())

    run.train("resumed", 2, f"--checkpoint.restore_from={tmp_path}/hit/epoch_0_step_3")
    assert min(run.logged("resumed"))[0] == 4
    torch.testing.assert_close(run.weights("resumed"), run.weights("alone"), rtol=0, atol=0)
    run.train("from_plain", 1, f"--checkpoint.restore_from={tmp_path}/plain/epoch_0_step_3")
    later = {key: value for key, value in run.logged("plain").items() if key[0] > 3}
    assert run.logged("from_plain") == pytest.approx(later, rel=0.02)


def test_an_adapter_gets_a_replacement_and_a_stopped_job_resumes(tmp_path: Path, data: Path):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    def stop(job: TrainJob, agent) -> None:
        since = job.events.index(job.wait("fault", timeout_s=200))
        job.wait_running(job.wait("joined", since, timeout_s=200)["epoch"], 2, since)
        agent.send_signal(signal.SIGTERM)

    rarely = "--step_scheduler.save_checkpoint_every_epoch=false", "--step_scheduler.ckpt_every_steps=5000"
    run = Automodel(tmp_path, data, *LORA, *rarely, "--step_scheduler.num_epochs=5000")
    endless = "--step_scheduler.max_steps=5000"
    shown = run.train("hit", 2, endless, faults=[([0], "forward", 3)], status=128 + signal.SIGTERM, meanwhile=stop)
    (step,) = {*re.findall(r"The same command resumes from \S+_step_(\d+)", shown)}
    for name in ("hit", "alone"):
        run.train(name, 1, f"--step_scheduler.max_steps={int(step) + 3}")
    run.check_same("hit", "alone")
    model = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(data / "llama"), tmp_path / "hit/LATEST/model"
    )
    assert all(weight.any() for name, weight in model.named_parameters() if "lora_" in name)


@pytest.mark.parametrize(
    ("option", "least"), [("--distributed.dp_replicate_size=2", 1), ("--distributed.tp_size=2", 2)]
)
def test_other_layouts_survive_and_resume_on_other_workers(option, least, tmp_path: Path, data: Path):
    run = Automodel(tmp_path, data, option)
    run.train("few", least)
    run.train("hit", 4, faults=[([1], "forward", 2)])
    run.check_same("hit", "few")
    run.train("resumed", 2, f"--checkpoint.restore_from={tmp_path}/hit/epoch_0_step_3")
    torch.testing.assert_close(run.weights("resumed"), run.weights("few"), rtol=0, atol=0)


def test_experts_survive_on_workers_that_do_not_divide_them_and_routers_learn_as_in_one_process(tmp_path, data):
    run = Automodel(tmp_path, data, "--step_scheduler.max_steps=4", model="deepseek_v3")
    run.train("plain", 1, ELASWAVE_OWN_PROCESSES="1")
    assert "sharded like all other weights, as 4 doesn't divide 1" in run.train("alone", 1, "--distributed.ep_size=4")
    run.train("hit", 4, faults=[([1], "forward", 2)])
    run.check_same("hit", "alone")
    assert run.logged("alone") == pytest.approx(run.logged("plain"), rel=0.02)
    bias, expected = (run.weights(name)[BIAS] for name in ("hit", "plain"))
    assert bias.any()
    torch.testing.assert_close(bias, expected)


def test_expert_parallelism_trains_as_plain_automodel_with_an_auxiliary_loss_on_any_groups(tmp_path: Path, data: Path):
    """A worker's three experts are cut into two and one. Plain Automodel's larger batches have other samples."""
    sizes = "--step_scheduler.local_batch_size=1", "--step_scheduler.global_batch_size=4"
    recomputes = "--distributed.activation_checkpointing=true"
    run = Automodel(tmp_path, data, *PARALLEL, *FLOAT32, *sizes, recomputes, model="qwen3_moe", **QUICK)
    run.train("one", 2)
    run.train("plain", 2, ELASWAVE_OWN_PROCESSES="1")
    run.check_close("one", "plain")
    run.train("hit", 4, "--distributed.reshard_after_forward=true", faults=[([1], "forward", 3)])
    run.check_same("hit", "one")
    resumes = f"--checkpoint.restore_from={tmp_path}/hit/epoch_0_step_1"
    assert "the checkpoint is of" not in run.train("resumed", 4, resumes, "--distributed.dp_replicate_size=2")
    assert min(run.logged("resumed"))[0] == 2
    torch.testing.assert_close(run.weights("resumed"), run.weights("one"), rtol=0, atol=0)


def test_with_expert_parallelism_routers_learn_their_biases_as_in_plain_automodel(tmp_path: Path, data: Path):
    run = Automodel(tmp_path, data, *PARALLEL, *FLOAT32, model="deepseek_v3", **QUICK)
    run.train("plain", 2, ELASWAVE_OWN_PROCESSES="1")
    run.train("hit", 2, faults=[([0], "forward", 2)])
    run.check_close("hit", "plain")
    assert run.weights("hit")[BIAS].any()
    torch.testing.assert_close(run.weights("hit")[BIAS], run.weights("plain")[BIAS])


@pytest.mark.parametrize("options", [(), (*LORA[:1], "--peft.target_modules=*")], ids=["whole", "adapter"])
def test_an_older_checkpoint_with_sharded_experts_resumes_with_expert_parallelism(options, tmp_path: Path, data: Path):
    """Of three batches, a group computes the last beside a repeated one, whose auxiliary loss must not count."""
    sizes = "--step_scheduler.global_batch_size=6", "--model.backend.dispatcher=deepep"
    run = Automodel(tmp_path, data, *PARALLEL, *FLOAT32, *sizes, *options, model="qwen3_moe", **QUICK)
    assert "balances the experts over other samples" not in run.train("sharded", 1)
    path = tmp_path / "sharded/epoch_0_step_1/elaswave.json"
    position = json.loads(path.read_text())
    assert position.pop("expert_parallel_degree") == 1
    path.write_text(json.dumps(position))
    shown = run.train("divided", 4, f"--checkpoint.restore_from={path.parent}")
    assert "the dispatcher is torch in place of deepep" in shown
    assert shown.count("balances the experts over other samples") == 1
    assert shown.count("the checkpoint is of") == shown.count("auxiliary loss counts alike") == 1
    run.check_close("divided", "sharded")


def test_adapters_of_experts_begin_alike_on_any_number_of_workers(tmp_path: Path, data: Path):
    run = Automodel(
        tmp_path, data, *LORA, "--peft.target_modules=*", "--step_scheduler.max_steps=3", model="deepseek_v3"
    )
    for name, workers in {"alone": 1, "two": 2}.items():
        run.train(name, workers)
    run.check_same("two", "alone")


def test_what_is_refused_is_named_and_keeps_its_processes(tmp_path: Path, data: Path):
    run = Automodel(tmp_path, data, "--step_scheduler.start_step=7", "--step_scheduler.preemption_signal=SIGUSR1")
    shown = run.train("plain", 2)
    assert "not elastic: step_scheduler.start_step, step_scheduler.preemption_signal = SIGUSR1" in shown
    assert "keeps its 2 processes" in shown


def test_deepep_falls_back_and_is_named(tmp_path: Path, data: Path):
    """DeepEP itself needs GPUs, so the recipe is only made."""
    script = f"""
from nemo_automodel.components.config.loader import load_yaml_config
from nemo_automodel.recipes.llm.train_ft import TrainFinetuneRecipeForNextTokenPrediction as Plain
config = load_yaml_config("{write_recipe(tmp_path, data, "qwen3_moe")}")
config.set_by_dotted("distributed.ep_size", 2)
config.set_by_dotted("checkpoint.checkpoint_dir", "{tmp_path / "none"}")
for dispatcher in ("torch", "deepep"):
    config.set_by_dotted("model.backend.dispatcher", dispatcher)
    assert (type(Plain(config)) is Plain) == (dispatcher == "deepep")
"""
    (tmp_path / "make.py").write_text(script)
    environment = {"ELASWAVE_SPARES": "0", "PYTHONPATH": os.environ.get("PYTHONPATH", ""), **QUICK}
    shown = run_to_end(tmp_path / "job", 2, [str(tmp_path / "make.py")], environment, launcher=COLD)
    assert "not elastic: distributed.ep_size with another model.backend.dispatcher than torch (deepep)" in shown
