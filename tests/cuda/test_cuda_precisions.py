"""On torch's CUDA build, a config's model has the precision that suits GPUs, and float8 takes their kernel."""

import json
from pathlib import Path

from support.cuda.course import KILL_AT, STEPS
from support.cuda.jobs import MARKS, TRANSFORMERS, run_job
from support.huggingface import save_config

from elaswave.run.run_folder import read_config

pytestmark = MARKS
CONFIG = f"""\
model = {{ path = MODEL, sequence_length = 7, vocabulary = 256 }}
training = {{ steps = {STEPS}, train_batch_size = 4 }}
checkpoint = {{ every_steps = {KILL_AT} }}
"""
FLOAT8 = "--training.precision=fp8", "--training.convert=support.cuda.converters:needs_a_gpu", "--parallelism.tensor=2"


def train(folder: Path, name: str, *words: str, **options):
    save_config(folder / "model", "llama")
    (folder / "job.toml").write_text(CONFIG.replace("MODEL", json.dumps(str(folder / "model"))))
    command = ["-m", "elaswave.train", "--config", folder / "job.toml", *words]
    return run_job(folder / name, command, imports=TRANSFORMERS, **options)


def precision_of(run) -> str:
    return read_config(run.folder / "run")["training"]["precision"]


def test_a_config_trains_in_bf16_with_its_standby_and_keeps_that_on_cpus(tmp_path):
    run = train(tmp_path, "killed", kill_at=KILL_AT, spares=1)
    assert precision_of(run) == "bf16"
    run.check_same_bits(train(tmp_path, "healthy", "--training.precision=bf16"))
    assert not any("torchao" in path.read_text() for path in run.machine.folder.glob("stacks-*")), "it started CUDA"
    resume = f"--checkpoint.resume={run.folder / 'run/checkpoints' / f'step-{KILL_AT:08}'}"
    assert precision_of(train(tmp_path, "on-cpus", resume, "--training.device=cpu")) == "bf16"


def test_float8_with_odd_sizes_and_a_conversion_for_gpus_survives_a_kill_in_a_group(tmp_path):
    """16 divides neither the 14 tokens of a micro-batch, nor the 24 columns of a rank's feed-forward network."""
    healthy = train(tmp_path, "healthy", *FLOAT8)
    assert healthy.machine.log("float8-product")
    assert "register_constant" not in healthy.output
    train(tmp_path, "killed", *FLOAT8, kill_at=KILL_AT, spares=1, workers=4, machine={"gpus": 4}).check_same_bits(
        healthy
    )
