"""Unedited scripts of the Trainer and of Accelerate with tensor or context parallelism."""

import json
import socket
from contextlib import closing
from pathlib import Path

import pytest
import torch
from support import warm
from support.lazy import needs
from support.torchrun_job import ROOT, TrainJob
from support.training import Starter, warm_starter
from test_real_ranks import resuming
from torch.testing import assert_close

pytestmark = needs("dev", "trl")

SCRIPT = str(ROOT / "tests/support/scripts/groups_script.py")
FALLS_BACK = "as under torchrun"
EXACTLY = {"rtol": 0, "atol": 0}
WITHIN_ROUNDING = {"rtol": 1e-4, "atol": 1e-5}
LAUNCHED = {
    "ACCELERATE_USE_FSDP": "true",
    "FSDP_VERSION": "2",
    "FSDP_AUTO_WRAP_POLICY": "TRANSFORMER_BASED_WRAP",
    "ACCELERATE_USE_PARALLELISM_CONFIG": "true",
    "PARALLELISM_CONFIG_CP_COMM_STRATEGY": "alltoall",
}
slow = pytest.mark.slow

starter = warm_starter("transformers.trainer", "transformers.models.llama.modeling_llama")


@pytest.fixture(scope="module")
def models(tmp_path_factory) -> Path:
    """Qwen's has tied embeddings, and norms whose gradients are summed over the tensor-parallel ranks."""
    from transformers import AutoModelForCausalLM, LlamaConfig, Qwen3Config

    folder = tmp_path_factory.mktemp("models")
    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "head_dim": 4}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 4, "initializer_range": 0.2}
    for name, config in (("llama", LlamaConfig(**sizes)), ("qwen", Qwen3Config(**sizes, tie_word_embeddings=True))):
        torch.manual_seed(0)
        AutoModelForCausalLM.from_config(config).save_pretrained(folder / name)
    return folder


class Case:
    """The options of `groups_script.py`, and its ways to run."""

    def __init__(self, models: Path, loop: str, model: str = "llama", **options) -> None:
        self.options = {"loop": loop, "model": str(models / model), **options}
        degrees = {name: options.get(name, 1) for name in ("tp", "cp", "shards", "replicas")}
        self.size = degrees["tp"] * degrees["cp"] * degrees["shards"] * degrees["replicas"]
        of_launcher = {"CP_SIZE": degrees["cp"], "DP_SHARD_SIZE": degrees["shards"]}
        self.variables = LAUNCHED | {f"PARALLELISM_CONFIG_{name}": str(size) for name, size in of_launcher.items()}
        self.variables = self.variables if options.get("launched") else {}
        self.output = ""

    def start(self, job: TrainJob, workers: int = 0, restarts: int = 4, options: dict | None = None, **variables):
        variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0", **self.variables, **variables}
        command = [SCRIPT, json.dumps(self.options | (options or {}))]
        launcher = warm.TORCHRUN_FRAMEWORKS
        return job.torchrun(
            workers or self.size, command=command, launcher=launcher, restarts=restarts, environment=variables
        )

    def elastic(self, folder: Path, **more) -> dict:
        with closing(TrainJob(folder)) as job:
            agent = self.start(job, **more)
            job._until(lambda: agent.poll() is not None or FALLS_BACK in job.output(agent), 240, "the job's end")
            status = agent.poll()
            self.output = job.output(agent)
        assert status == 0, self.output
        assert not any(word in self.output for word in (FALLS_BACK, "Traceback")), self.output
        assert len([*folder.glob("died*")]) == len([*filter(None, more.get("DIE", "").split(","))]), self.output
        return results_in(folder)

    def stock(self, folder: Path, starter: Starter) -> dict:
        folder.mkdir()
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = str(free.getsockname()[1])
        command = [str(ROOT / "tests/support/scripts/real_groups.py"), str(folder), port, str(self.size)]
        options = self.options | {"saves": False}  # Accelerate's own `save_state` fails with tensor parallelism
        process = starter.start([*command, SCRIPT, json.dumps(options)], self.variables, folder / "log")
        assert process.wait(240) == 0, (folder / "log").read_text()
        return results_in(folder)


def results_in(folder: Path) -> dict:
    from safetensors.torch import load_file

    results = json.loads((folder / "out/results.json").read_text())
    weights = load_file(folder / "out/model/model.safetensors")
    weights.setdefault("lm_head.weight", weights["model.embed_tokens.weight"])  # torchrun saves tied ones twice
    return results | {"weights": weights}


ONE_BATCH = {"gradient_accumulation_steps": 1}  # with more, transformers adds the gradients of Qwen's norms repeatedly


def check_kills(case: Case, folder: Path, starter: Starter, kills: str, **variables: str) -> dict:
    """Returns the results of the healthy job."""
    killed = case.elastic(folder / "killed", DIE=kills, **variables)
    assert_close(killed, case.stock(folder / "stock", starter), **WITHIN_ROUNDING)
    whole = case.elastic(folder / "whole")
    assert_close(killed, whole, **EXACTLY)
    return whole


@pytest.mark.parametrize(
    ("loop", "options", "kills"),
    [
        pytest.param("trainer", {"tp": 2}, "batch:0:2,evaluation:1:2", id="trainer-tp"),
        pytest.param("accelerate", {"cp": 2, "launched": True}, "batch:0:2,end:1:3", id="accelerate-cp"),
        pytest.param(
            "trainer",
            {"tp": 2, "shards": 2, "model": "qwen", "arguments": ONE_BATCH},
            "batch:0:2,end:3:3",
            id="trainer-tp-shards",
            marks=slow,
        ),
        pytest.param("sft", {"tp": 2, "replicas": 2}, "batch:1:3", id="sft-tp-replicas", marks=slow),
    ],
)
def test_a_script_ends_as_under_torchrun_and_kills_change_no_bit(loop, options, kills, models, starter, tmp_path):
    check_kills(Case(models, loop, **options), tmp_path, starter, kills, ELASWAVE_SPARES=str(int(loop == "sft")))


@slow
@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize(
    ("loop", "options", "kills", "checkpoint"),
    [
        ("trainer", {"cp": 2}, "batch:3:2,end:0:3", "out/checkpoint-2"),
        ("accelerate", {"tp": 2, "saves": True}, "batch:0:2,end:3:3", "out/state"),
    ],
    ids=["trainer-cp", "accelerate-tp"],
)
def test_so_it_is_with_shards_and_half_of_the_groups_resume_a_frameworks_checkpoint(
    loop, options, kills, checkpoint, models, starter, tmp_path
):
    case = Case(models, loop, shards=2, **options)
    whole = check_kills(case, tmp_path, starter, kills)
    resume = {"resume": str(tmp_path / "whole" / checkpoint)}
    resumed = case.elastic(
        tmp_path / "resumed",
        workers=2,
        options=resume,
        ELASWAVE_WORKERS="4",
        ELASWAVE_SETTINGS="--elasticity.rank_stand_ins=true",
    )
    assert_close(resumed["weights"], whole["weights"], **EXACTLY)
    if loop == "trainer":
        assert_close(resumed["logs"][-1], whole["logs"][-1], **EXACTLY)
        return
    from transformers import AutoModelForCausalLM

    for run in ("whole", "resumed"):
        of_parts = AutoModelForCausalLM.from_pretrained(tmp_path / run / "out/parts").state_dict()
        assert_close(dict(of_parts), whole["weights"], **EXACTLY)


@slow
def test_without_a_replacement_a_tensor_parallel_trainer_saves_its_optimizer_and_resumes(models, tmp_path):
    case = Case(models, "trainer", tp=2, arguments={"optim": "adamw_torch"})
    with closing(TrainJob(tmp_path / "ended")) as job:
        agent = case.start(job, restarts=0, DIE="end:1:3")
        assert job.ended(agent, 240)
        settings = resuming(tmp_path / "ended", job.output(agent))
    resumed = case.elastic(tmp_path / "resumed", ELASWAVE_SETTINGS=settings)
    assert_close(resumed, case.elastic(tmp_path / "healthy"), **EXACTLY)
