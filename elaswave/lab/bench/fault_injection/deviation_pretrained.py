"""A part of `consistency`: the loss of a pretrained model with LoRA and dropout, after one of three workers has failed.

ElasWave's job is real, and is compared with one worker without a failure. The restart is computed in one process, at
its best: the two survivors resume from a checkpoint of the very last step, with the same global batch and the states
of their generators. All that changes is which rank's generator draws the dropout of a batch.

As a program, this is a worker of ElasWave's job.
"""

import importlib.util
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from statistics import fmean
from typing import Any
lazy from pydoc_data.topics import topics

import torch
from torch.utils.data import DataLoader, TensorDataset
lazy from peft import LoraConfig, get_peft_model
lazy from transformers import AutoModelForCausalLM, AutoTokenizer, logging

from elaswave.config import Config, load_command
from elaswave.config.readers import note_as_read
from elaswave.errors import BenchError, ConfigError
from elaswave.faults.kinds import Kill
from elaswave.faults.scenario import scenario_toml
from elaswave.job import join
from elaswave.lab.bench.fault_injection.deviation import Behaviour
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.lab.bench.harness.result import PROGRESS, Result, at_most, summary
from elaswave.lab.simulator.goodput import OURS
from elaswave.run.events import StepPart

REPOSITORY = "distilbert/distilgpt2"
WORKERS = 3  # and batches of a step
BATCH_SHAPE = (2, 32)  # sequences and tokens
FAILED_STEP = 3
TIMEOUT_S = 120.0
STEP_TIMEOUT_S = 30.0


def english_batches() -> list[torch.Tensor]:
    """Return the language reference that comes with Python as batches of tokens."""
    text = " ".join(" ".join(topics.values()).split())
    tokenizer = AutoTokenizer.from_pretrained(REPOSITORY)
    assert tokenizer is not None
    tokens = tokenizer(text, return_tensors="pt", verbose=False).input_ids[0]
    size = BATCH_SHAPE[0] * BATCH_SHAPE[1]
    return list(tokens[: len(tokens) // size * size].view(-1, *BATCH_SHAPE))


def _adapted_model() -> tuple[Any, torch.optim.Optimizer]:
    """Return the pretrained model with LoRA adapters, and its optimizer.

    The model keeps its own dropout of 0.1, and has as much before each adapter.
    """
    logging.disable_progress_bar()
    logging.set_verbosity_error()
    pretrained = AutoModelForCausalLM.from_pretrained(REPOSITORY)
    torch.manual_seed(0)
    adapters = LoraConfig(r=8, lora_alpha=16, lora_dropout=0.1, target_modules=["c_attn"], fan_in_fan_out=True)
    model = get_peft_model(pretrained, adapters).train()
    return model, torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], lr=1e-3)


def measure(steps: int) -> Result:
    """Fine-tune with and without a failure, and return the loss deviations of ElasWave and of a restart."""
    for package in ("transformers", "peft"):
        if importlib.util.find_spec(package) is None:
            raise ConfigError("--pretrained", steps, f"needs {package}: pip install '.[bench]'")
    result = Result(
        bench="consistency",
        config={"model": REPOSITORY, "steps": steps, "failed_step": FAILED_STEP, "workers": WORKERS},
        notes=[
            "loss_deviation: mean |loss - loss without the failure|, from the step of the failure on",
            f"{Behaviour.RANK_RNG}: two workers resume from the last step with the same batches, in one process",
        ],
    )
    PROGRESS.partial_result = lambda: result
    with (
        tempfile.TemporaryDirectory(prefix="elaswave-bench-") as folder,
        closing(Starter("peft", "transformers.models.gpt2.modeling_gpt2")) as starter,
    ):
        PROGRESS.report("one worker without a failure")
        reference = _job_losses(starter, Path(folder) / "unharmed", steps, 1, "")
        PROGRESS.report(f"{WORKERS} workers, of which one is killed")
        kill = scenario_toml([Kill(ranks=(WORKERS - 1,), step=FAILED_STEP, phase=StepPart.FORWARD)])
        result.contenders |= summary(
            {OURS: _loss_deviations(_job_losses(starter, Path(folder) / "killed", steps, WORKERS, kill), reference)}
        )
    result.targets.append(
        at_most(f"{OURS}: largest deviation of a loss", result.contenders[OURS]["largest_deviation"], 0)
    )
    PROGRESS.report("generators keyed by rank, without and with a restart")
    restarted = [WORKERS if step < FAILED_STEP else WORKERS - 1 for step in range(1, steps + 1)]
    gaps = _loss_deviations(_rank_keyed_losses(restarted), _rank_keyed_losses([WORKERS] * steps))
    result.contenders |= summary({str(Behaviour.RANK_RNG): gaps})
    return result


def _loss_deviations(losses: Sequence[float], reference: Sequence[float]) -> dict[str, float]:
    """Return the mean and largest deviation from the `reference` losses since the failure, and the mean loss."""
    gaps = [abs(loss - other) for loss, other in zip(losses, reference, strict=True)][FAILED_STEP - 1 :]
    return {"loss_deviation": fmean(gaps), "largest_deviation": max(gaps), "mean_loss": fmean(losses)}


def _job_losses(starter: Starter, folder: Path, steps: int, workers: int, faults: str) -> list[float]:
    """Fine-tune in a real job with the scenario `faults` (TOML; empty for none), and return each step's loss."""
    options = {"config": f"[training]\nsteps = {steps}\n", "faults": faults, "replace": False, "suspicion_s": 10.0}
    with LocalJob(starter, folder, workers=workers, module=__name__, **options) as job:
        history = job.wait(TIMEOUT_S + steps * STEP_TIMEOUT_S)
    if faults and -signal.SIGKILL not in job.statuses:
        raise BenchError("no worker was killed")
    losses = {commit.step: commit.loss for commit in history.commits if commit.loss is not None}
    return [losses[step] for step in range(1, steps + 1)]


def _rank_keyed_losses(ranks_by_step: Sequence[int]) -> list[float]:
    """Train in one process as if with so many ranks in each step, and return each step's loss.

    As with DDP, each rank has a global generator, seeded with its rank, from which all of its dropout draws.
    """
    model, optimizer = _adapted_model()
    batches = iter(english_batches() * len(ranks_by_step))
    generators = [torch.Generator().manual_seed(rank).get_state() for rank in range(WORKERS)]
    losses = []
    for ranks in ranks_by_step:
        optimizer.zero_grad()
        total = 0.0
        for number in range(WORKERS):
            tokens = next(batches)
            torch.set_rng_state(generators[number % ranks])
            loss = model(input_ids=tokens, labels=tokens).loss / WORKERS
            generators[number % ranks] = torch.get_rng_state()
            loss.backward()
            total += loss.item()
        optimizer.step()
        losses.append(total)
    return losses


def _train(config: Config) -> None:
    """Fine-tune the adapters as one worker of the job that `_job_losses` starts."""
    note_as_read(config)
    with join(config) as job:
        model, optimizer = _adapted_model()
        job.keep(model, optimizer)
        loader = DataLoader(TensorDataset(torch.cat(english_batches())), BATCH_SHAPE[0])
        for step in job.steps(loader, batches_per_step=WORKERS, steps=config.training.steps):
            for (tokens,) in step:
                loss = model(input_ids=tokens, labels=tokens).loss
                loss.backward()
                step.log(loss=loss)
            optimizer.step()


if __name__ == "__main__":
    _train(load_command(sys.argv[1:], __name__))
