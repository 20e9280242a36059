"""What `accelerator` does on the device, each part in a process of its own that prints JSON, or in a job.

python -m elaswave.lab.bench.parts.accelerator_checks attention|bits|copies|devices|frozen|learning|step CONTENDER
python -m elaswave.lab.bench.parts.accelerator_checks job KIND WORKERS COLLECTIVES SIZE
python -m elaswave.lab.bench.parts.accelerator_checks fsdp CONTENDER SIZE

The parts check the following. With one GPU, the workers share it, and gloo takes the place of NCCL.

- `bits`: training twice is bitwise identical; Triton's kernels match torch's; padded attention needs little memory,
  and its backward pass in parts matches the whole one, and repeats its bits.
- `groups`: a mixture of experts with tensor and expert parallelism loses a worker in a backward pass. Its group's
  communicator is used from autograd's thread, too, and beside that of two stages, unless there are two or three GPUs.
- `loop`, `layers`, `sharded`, `trainer`, `zero`: workers are killed, also while NCCL connects: nobody hangs, results
  are identical, NCCL is used again, and a replacement takes the right GPU.
- `llama`: the same for two stages of a model of transformers, with packed documents and dropout.
- `backward`: the same for a kill in a backward pass of 1,500 launches, and with 95 % of the memory in use.
- `sleep`: NCCL waits for a worker that sleeps 35 s.
- `script`: `cudnn.benchmark` and a matrix product before `elaswave.join` change no result.
- `frozen`: a step doesn't copy frozen 16-bit weights.
- `learning`: `compact` numerics learn as well as `exact`.
- `step`, `fsdp`: time and memory of a step, against plain torch and FSDP2.
- `attention`, `copies`: the cost of deterministic attention, also with a mask; whether copies overlap with computation.
"""

import json
import os
import shutil
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from importlib import import_module
from statistics import median
from typing import Any, cast

import torch
from torch import nn
from torch.nn.functional import cross_entropy, layer_norm, linear, scaled_dot_product_attention
from torch.utils.data import DataLoader, TensorDataset
lazy from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

import elaswave as ew
from elaswave.base import device as devices
from elaswave.base import device_copies
from elaswave.base.clock import Deadline
from elaswave.base.kernels import in_torch, loops
from elaswave.communicator import device_group
from elaswave.communicator.group import Group
from elaswave.communicator.spans import Spans
from elaswave.config import Collectives, Config, Numerics, Parallelism, from_mapping
from elaswave.config.readers import note_as_read
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.job import Job, loop_of
from elaswave.lab.bench.fault_injection.campaign import MIXTURE
from elaswave.lab.bench.parts.accelerator_stress import SLEEP_S, STRESS_FAULTS, frozen, half_dtype, stress_loop
from elaswave.lab.bench.workloads.pipeline_loop import pipeline_steps
from elaswave.lab.bench.workloads.workload import Workload
from elaswave.launch.worker.status import this_worker
from elaswave.state.numerics import masked_attention
from elaswave.state.numerics.attention import CallVariant
from elaswave.state.numerics.overrides import present_kernel
from elaswave.state.numerics.threads import pin_threads
lazy from elaswave.integrations.transformers import Trainer

TIMES = 5
SLOW_S = 0.01  # a device that takes longer for a product of two matrices of width 1024 gets small sizes
PLAIN = "torch alone"
LOOP = "a loop of one's own"
LAYERS = "layers"
CONTENDERS = (PLAIN, LOOP, LAYERS)
OVERLAP = "overlap of copying and reducing, 1 = the shorter is hidden"
UNALIGNED = "4 bytes further on"
SHIFTS = {UNALIGNED: 1, "256 bytes further on": 64}  # elements of float32
SMALL = "small"  # the size for a simulated device
STEP_TIME_PREFIX = "step_ms"


def mean_seconds(work: Callable[[], object]) -> float:
    """Return the mean seconds of a call of `work`, including the device's work, after one call to warm up."""
    work()
    torch.accelerator.synchronize()
    began = time.perf_counter()
    for _ in range(TIMES):
        work()
    torch.accelerator.synchronize()
    return (time.perf_counter() - began) / TIMES


def config_for(*, small: bool, steps: int, collectives: str = Collectives.AUTO) -> Config:
    """Return the config of a GPT of 124 million parameters, or of a `small` one that an emulated device can run."""
    sizes = {"layers": 2, "width": 64, "heads": 4, "sequence_length": 64} if small else {}
    large = {"layers": 12, "width": 768, "heads": 12, "sequence_length": 1024, "vocabulary": 50304, "tied": True}
    batch = {"train_batch_size": 8, "micro_batch_size": 2} if small else {"train_batch_size": 32, "micro_batch_size": 4}
    config = from_mapping(
        {
            "model": {**(sizes or large), "dropout": 0.0},
            "training": {**batch, "steps": steps},
            "optimizer": {"warmup_steps": 1},
            "elasticity": {"min_workers": 1, "collectives": collectives},
            "run": {"progress": False},
        }
    )
    note_as_read(config)  # loops and pipelines get the same one
    return config


def bits(device: torch.device, *, small: bool) -> dict[str, bool]:
    """Check that the device's results are bitwise reproducible, and return by name whether each check holds."""
    checks = {
        "training twice gives the same bits": _weights_after_training(device, small=small)
        == _weights_after_training(device, small=small)
    }
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(512, 1024, generator=generator).to(device)
    flat = torch.randn(1024 * 1024 + 64, generator=generator).to(device)
    for name, work, size in (
        ("a linear layer", lambda weight: linear(x, weight.view(1024, 1024)), 1 << 20),
        ("a layer norm", lambda weight: layer_norm(x, (1024,), weight), 1024),
    ):
        for description, shift in SHIFTS.items():
            moved = flat.clone()
            moved[shift : size + shift] = flat[:size]
            equal = torch.equal(work(flat[:size]), work(moved[shift : size + shift]))
            checks[f"{name} has the same bits with weights {description}"] = equal
    # Values of many magnitudes, scaled below by arbitrary factors of both signs, exercise the fixed-point rounding.
    values = torch.randn(1 << 18, generator=generator) * torch.logspace(-12, 1.5, 1 << 18)
    on_cpu = torch.zeros(1 << 18, dtype=torch.int64)
    on_device = torch.zeros(1 << 18, dtype=torch.int64, device=device)
    for number in range(4):
        loops.add_fixed(values * (number - 2.3), on_cpu)
        in_torch.add_fixed((values * (number - 2.3)).to(device), on_device)
    checks["exact sums have the bits of the CPU's"] = torch.equal(on_cpu, on_device.cpu())
    if device.type == "cuda":
        checks["attention over a padded batch needs no table of all pairs"] = _is_attention_memory_efficient(device)
    if masked_attention.multiprocessors_of(device):
        checks["its backward pass in parts has torch's gradients, and repeats its bits"] = all(
            masked_attention.parts_pass_trial(
                present_kernel(masked_attention.BACKWARD, device.type),
                CallVariant(dtype=dtype, head_size=size, has_groups=False, is_causal=False),
                device,
            )
            for dtype, size in ((half_dtype(device), 64), (half_dtype(device), 128), (torch.float32, 64))
        )
    if device.type in in_torch.KINDS:
        checks["Triton's kernels have the bits of torch's"] = not in_torch.why_not(device)
    return checks


def _is_attention_memory_efficient(device: torch.device, size: int = 4096, heads: int = 8) -> bool:
    """Return whether masked float32 attention runs without its scores in memory, as unmasked bfloat16 does."""
    x = torch.randn(1, heads, size, 64, device=device, requires_grad=True)
    mask = (torch.arange(size, device=device) < size - 9).expand(1, 1, size, size)
    before = torch.cuda.memory_allocated(device)
    torch.cuda.reset_peak_memory_stats(device)
    scaled_dot_product_attention(x, x, x, mask).sum().backward()
    # The peak must stay below half of what the full matrix of scores would take.
    return torch.cuda.max_memory_allocated(device) - before < heads * size**2 * x.itemsize / 2


def attention(device: torch.device, *, small: bool) -> dict[str, float]:
    """Time attention with and without deterministic mode, in ms. Without it, torch may choose cuDNN's kernel."""
    x = torch.randn(1, 2, 16, 8) if small else torch.randn(1, 16, 4096, 128)
    x = x.to(device, half_dtype(device)).requires_grad_()
    figures = dict[str, float]()
    masked_attention.install(device)  # as a job does
    mask = torch.ones(x.size(2), x.size(2), dtype=torch.bool).tril().to(device)
    for name, is_deterministic in (("any kernel, ms", False), ("deterministic, ms", True)):
        torch.use_deterministic_algorithms(is_deterministic)
        figures[name] = 1e3 * mean_seconds(
            lambda: scaled_dot_product_attention(x, x, x, is_causal=True).sum().backward()
        )
        figures[f"masked, {name}"] = 1e3 * mean_seconds(
            lambda: scaled_dot_product_attention(x, x, x, mask).sum().backward()
        )
    return figures


def _weights_after_training(device: torch.device, *, small: bool) -> list[bytes]:
    """Train a new model for three steps with plain torch, and return its parameters' bytes, to compare two runs."""
    *_, model = _plain_torch_steps(config_for(small=small, steps=2), device)
    return [parameter.detach().cpu().view(-1).view(torch.uint8).numpy().tobytes() for parameter in model.parameters()]


def copies(device: torch.device, *, small: bool) -> dict[str, float]:
    """Measure the speed of copies between device and host, and whether they overlap with computation."""
    size = 1 << 20 if small else 1 << 28
    on_device = torch.ones(size, device=device)
    pinned = torch.empty(size, pin_memory=True)
    pageable = torch.empty(size)
    gigabytes = 4 * size / 1e9
    figures = {
        "to pinned memory, GB/s": gigabytes / mean_seconds(lambda: pinned.copy_(on_device, non_blocking=True)),
        "from pinned memory, GB/s": gigabytes / mean_seconds(lambda: on_device.copy_(pinned, non_blocking=True)),
        "to plain memory, GB/s": gigabytes / mean_seconds(lambda: pageable.copy_(on_device)),
    }
    side = torch.Stream(device)
    width = 256 if small else 8192
    matrix = torch.randn(width, width, device=device, dtype=half_dtype(device))
    torch.accelerator.synchronize()

    def compute() -> None:
        for _ in range(8):
            matrix @ matrix

    def both() -> None:
        with side:
            pinned.copy_(on_device, non_blocking=True)
        compute()

    figures["products alone, ms"] = 1e3 * mean_seconds(compute)
    figures["products with a copy behind them, ms"] = 1e3 * mean_seconds(both)
    return {**figures, **_time_host_reduction(device, 1 << 20 if small else 1 << 27)}


class TwoRankStub:
    """A stand-in for a group of two members with the same values, which does the host's part of their reduction.

    It does as much of that as one process can.
    """

    rank = 0
    size = 2
    device = devices.CPU

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor, spans: Spans) -> None:
        """Do rank 0's arithmetic of a reduce-scatter: its span of `x` plus the other member's, which is the same."""
        ((start, stop),) = spans[self.rank]
        torch.add(x[start:stop], x[start:stop], out=out)


def _time_host_reduction(device: torch.device, size: int) -> dict[str, float]:
    """Time a reduction of device sums on the host, as the built-in transport does it, and its overlap with copies."""
    with ew.join(config_for(small=True, steps=1)) as job:
        staging = device_group.HostStaging(device, job.member.communicator)
        stub = TwoRankStub()
        sums = torch.ones(size, dtype=torch.int64, device=device)
        group = device_group.DeviceGroup(cast(Group, stub), staging)
        local_part = sums.new_empty(size // 2)
        block = min(size, 2 * device_group.TRANSFER_BLOCK)
        pinned, total = (device_copies.pinned(length, torch.int64, device=device) for length in (block, block // 2))

        def copy() -> None:
            for start in range(0, size, block):
                pinned.copy_(sums[start : start + block], non_blocking=True)
                local_part[start // 2 : (start + block) // 2].copy_(total, non_blocking=True)

        def reduce() -> None:
            for _ in range(0, size, block):
                stub.reduce_scatter(pinned, total, [[(0, block // 2)]])

        times = [mean_seconds(work) for work in (copy, reduce, lambda: group.reduce_scatter(sums, local_part))]
    copied, reduced, both = (1e3 * time_s for time_s in times)
    return {
        "sums copied to the host and back, ms": copied,
        "sums reduced there, ms": reduced,
        "sums copied and reduced in blocks, ms": both,
        OVERLAP: (copied + reduced - both) / min(copied, reduced),
    }


def step(device: torch.device, contender: str, *, small: bool) -> dict[str, float | None]:
    """Train a few steps as one contender, and return its step time, peak memory and number of host waits."""
    count = 3 if small else 8
    config = config_for(small=small, steps=count + 1)
    steps = (
        _plain_torch_steps(config, device)
        if contender == PLAIN
        else _steps_in_job(config, {LOOP: _custom_loop_steps, LAYERS: _pipeline_steps}[contender])
    )
    step_times_s = []
    num_syncs = None
    for number in range(count):
        began = time.perf_counter()
        with _counting_host_syncs(device) as count_syncs:
            next(steps)
        if number == count - 1:
            num_syncs = count_syncs()
        torch.accelerator.synchronize()
        step_times_s.append(time.perf_counter() - began)
    # The first step is a warm-up.
    return {
        "step_ms": 1e3 * median(step_times_s[1:]),
        "memory_mib": devices.peak_memory(device) / 2**20,
        "host_waits": num_syncs,
    }


@contextmanager
def _counting_host_syncs(device: torch.device) -> Generator[Callable[[], float | None]]:
    """Yield a function that counts the host's implicit waits for the device; it returns None if that is unknown."""
    count = getattr(torch.get_device_module(device), "host_waits", None)  # a device may count them itself
    if count is not None:
        before = count()
        yield lambda: count() - before
        return
    if device.type != "cuda":
        yield lambda: None
        return
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield lambda: sum("synchroniz" in str(warning.message) for warning in caught)
        finally:
            torch.cuda.set_sync_debug_mode("default")


def _plain_torch_steps(config: Config, device: torch.device) -> Iterator[Any]:
    """Train with torch alone, as the baseline for step times, and yield the model after each step."""
    workload = Workload(config, device)
    optimizer = workload.optimizer(workload.model)
    for number in range(1, config.training.steps + 2):
        for micro_batch in range(config.micro_batches):
            (workload.loss(workload.model, number, micro_batch) / config.micro_batches).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield workload.model


def _steps_in_job(config: Config, train: Callable[[Config, Job], Iterator[Any]]) -> Iterator[Any]:
    with ew.join(config) as job:
        yield from train(config, job)


def _custom_loop_steps(config: Config, job: Job) -> Iterator[Any]:
    """Train with a script's own loop in an ElasWave job, and yield each step's loss."""
    workload = Workload(config, job.device)
    optimizer = workload.optimizer(workload.model)
    job.keep(workload.model, optimizer)
    numbers = DataLoader(TensorDataset(torch.arange(config.micro_batches)))
    for step in job.steps(numbers, batches_per_step=config.micro_batches, epochs=config.training.steps):
        for (micro_batch,) in step:
            loss = workload.loss(workload.model, step.number, int(micro_batch)) / config.micro_batches
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        yield step.total("loss")


def _pipeline_steps(config: Config, job: Job) -> Iterator[Any]:
    """Train with the pipeline engine of an ElasWave job, and yield after each attempt at a step."""
    model = job.pipeline(build_model(config.model, config.training.seed), build_dataset(config))
    return pipeline_steps(job, model, job.shard(optimizer_maker(config.optimizer), model))


def _llama_steps(config: Config, job: Job) -> Iterator[Any]:
    """Train a tiny Llama in a pipeline, with two documents in every third sample, and yield after each attempt."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2}
    llama = LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=4, attention_dropout=0.1))
    tokens = torch.arange(32)
    samples: Any = [{"input_ids": (tokens * n) % 64, "position_ids": tokens % (32 if n % 3 else 20)} for n in range(64)]
    model = job.pipeline(llama, samples)
    return pipeline_steps(job, model, job.shard(optimizer_maker(config.optimizer), model))


def learning(steps: int = 60) -> dict[str, list[float]]:
    """Train a small model with exact and with compact gradient sums, and return each step's loss for both."""
    losses = dict[str, list[float]]()
    for numerics in (Numerics.EXACT, Numerics.COMPACT):
        config = config_for(small=True, steps=steps)
        training = config.training.model_copy(update={"numerics": numerics})
        losses[numerics] = list(_steps_in_job(config.model_copy(update={"training": training}), _custom_loop_steps))
    return losses


# What workers of a job run: its events have the bits of each step.

STEPS = 30
GROUP_SIZE = 2
BATCHES = 2  # of each rank in a step of the Trainer
TRAINERS = {"trainer": None, "zero": {"zero_optimization": {"stage": 3}}}  # kinds of jobs, and their DeepSpeed configs
REPLACEMENT_TIMEOUT_S = 40.0  # timeout for a lost worker to be replaced
GROUP_FORMING_S = 0.5  # pause after a step, in which a process group can form


class PaddedImageClassifier(nn.Module):
    """A classifier of pictures of different sizes: a convolution, then attention that leaves out the padding."""

    def __init__(self) -> None:
        super().__init__()
        self.convolve = nn.Conv2d(3, 64, 4, stride=4)
        self.attend = nn.Linear(64, 192)
        self.classify = nn.Linear(64, 10)

    def forward(self, pictures: torch.Tensor, sizes: torch.Tensor) -> torch.Tensor:
        """Classify a batch of images; attention sees only the first `sizes` patches of each."""
        x = self.convolve(pictures).flatten(2).transpose(1, 2)
        query, key, value = self.attend(x).view(*x.shape[:2], 3, 4, 16).permute(2, 0, 3, 1, 4)
        mask = torch.arange(x.shape[1], device=x.device) < sizes[:, None, None, None]
        return self.classify(scaled_dot_product_attention(query, key, value, mask).transpose(1, 2).flatten(2).mean(1))


def _typical_script_steps(config: Config) -> Iterator[Job]:
    """Train like a typical script, which uses the GPU before it joins the job, and yield the job after each step."""
    torch.backends.cudnn.benchmark = True
    matrix = torch.ones(64, 64, device=devices.choose(devices.AUTO, int(os.environ.get("LOCAL_RANK", "0"))))
    (matrix @ matrix).sum().item()
    torch.manual_seed(0)
    model = PaddedImageClassifier()
    pictures = torch.randn(32, 3, 32, 32)
    data = TensorDataset(pictures, torch.randint(1, 65, (32,)), torch.randint(10, (32,)))
    with ew.join(config) as job:
        model.to(job.device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
        job.keep(model, optimizer)
        for step in job.steps(DataLoader(data, 4, shuffle=True), batches_per_step=4, steps=STEPS):
            for batch in step:
                inputs, sizes, answers = device_copies.copy_to_device(batch, job.device)
                cross_entropy(model(inputs, sizes), answers).backward()
            optimizer.step()
            yield job


def _trainer(deepspeed: Any, after_step: Callable[[Job], None]) -> None:
    """Train a tiny GPT-2 with the Trainer, which evaluates before and during the training.

    `after_step` is called after each step.
    """

    class After(TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            assert trainer.job is not None
            after_step(trainer.job)

    class Arguments(TrainingArguments):
        @property
        def device(self) -> torch.device:
            """The device of transformers; for a sharded model, also an accelerator that transformers doesn't know."""
            known = super().device
            return devices.choose(devices.AUTO, 0) if deepspeed and known == devices.CPU else known

    # share outputs, however small the model is
    shared_outputs: Any = import_module("elaswave.integrations.interface.evaluation.shared_outputs")
    shared_outputs.sending_pays = lambda took_s, size: True
    set_seed(0)
    texts: Any = [dict.fromkeys(("input_ids", "labels"), (torch.arange(32) * (1 + n % 7) + n) % 64) for n in range(64)]
    batch_options = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": BATCHES}
    schedule_options = {"max_steps": STEPS, "eval_steps": 4, "eval_strategy": "steps"}
    output_options = {
        "report_to": [],
        "disable_tqdm": True,
        "save_strategy": "no",
        "use_cpu": not torch.cuda.is_available(),
    }
    has_bf16 = torch.cuda.is_available() and torch.cuda.is_bf16_supported(including_emulation=False)
    trainer = Trainer(
        GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=32, n_embd=64, n_layer=2, n_head=4)),
        Arguments(
            "trained",
            deepspeed=deepspeed,
            bf16=bool(deepspeed) and has_bf16,
            **batch_options,
            **schedule_options,
            **output_options,
        ),
        train_dataset=texts,
        eval_dataset=texts,
        compute_metrics=lambda outputs: {"right": float((outputs[0].argmax(-1) == outputs[1]).mean())},
        callbacks=[After()],
    )
    trainer.evaluate()
    trainer.train()


def job(kind: str, workers: int, collectives: str, *, small: bool) -> None:
    """Train as a worker of a job of this kind, then print which GPU it used and how many processes are on that GPU."""

    def wait_for_replacements(job: Job) -> None:
        """Let lost workers be replaced, and process groups form, before such a short job is over."""
        client = job.member.client
        deadline = Deadline(REPLACEMENT_TIMEOUT_S)
        if this_worker.is_replaying:
            return
        while len(client.newest_view.members) < workers:
            client.wait_view(client.newest_view.epoch, deadline)
        is_short_of_workers = kind in STRESS_FAULTS and len(loop_of(job).workers.ids) < workers
        is_forming = collectives != Collectives.LINKS and job.member.collective_backend.used is Collectives.LINKS
        if is_short_of_workers or is_forming:
            time.sleep(GROUP_FORMING_S)

    config = config_for(small=True, steps=STEPS, collectives=collectives)
    if kind in TRAINERS:
        _trainer(TRAINERS[kind], wait_for_replacements)
    elif kind in STRESS_FAULTS:
        long_timeout = config.elasticity.model_copy(update={"hang_s": 2 * SLEEP_S})  # or the sleeper would be replaced
        config = config.model_copy(update={"elasticity": long_timeout}) if kind == "sleep" else config
        for joined in stress_loop(config, STRESS_FAULTS[kind], workers, small=small):
            wait_for_replacements(joined)
    elif kind == "script":
        for joined in _typical_script_steps(config):
            wait_for_replacements(joined)
    else:
        if kind == "llama":
            config = config.model_copy(update={"parallelism": Parallelism(stages=min(2, workers))})
        elif kind == "groups":
            grid = Parallelism(stages=workers // GROUP_SIZE, tensor=GROUP_SIZE, expert=GROUP_SIZE)
            mixture = config.model.model_copy(update={"name": f"{MIXTURE}:qwen"})
            config = config.model_copy(update={"parallelism": grid, "model": mixture})
        train = {"llama": _llama_steps, "loop": _custom_loop_steps}.get(kind, _pipeline_steps)
        with ew.join(config) as joined:
            for _ in train(config, joined):
                wait_for_replacements(joined)
    device = torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_available() else devices.CPU
    serial = devices.serial(device)
    processes_by_gpu = ""
    if serial and shutil.which("nvidia-smi"):  # a line for each process on each GPU, where the driver tells
        command = ["nvidia-smi", "--query-compute-apps=gpu_uuid", "--format=csv,noheader"]
        processes_by_gpu = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    sys.stdout.write(f"gpu {serial or '-'} {processes_by_gpu.count(serial) if serial else 0}\n")


def _is_slow(device: torch.device) -> bool:
    """Return whether the device is too slow for the full sizes, as an emulated one is, by timing a matrix product."""
    matrix = torch.ones(1024, 1024, device=device)
    return mean_seconds(lambda: matrix @ matrix) > SLOW_S


def _print(**output: Any) -> None:
    sys.stdout.write(json.dumps(output) + "\n")


def main() -> None:
    """Run the part that the command line names, and print its findings for `accelerator` to read."""
    match sys.argv[1:]:
        case ["job", kind, workers, collectives, size]:
            job(kind, int(workers), collectives, small=size == SMALL)
        case ["fsdp", contender, size]:
            step_ms = import_module("elaswave.lab.bench.parts.accelerator_fsdp").sharded_step_ms(
                contender, small=size == SMALL
            )
            sys.stdout.write(f"{STEP_TIME_PREFIX} {step_ms}\n")
        case ["devices"]:
            kinds = [kind for kind, _ in devices.kinds_and_sizes()]
            _print(found=kinds, small=bool(kinds) and _is_slow(devices.choose(devices.AUTO, 0)))
        case ["learning"]:
            _print(found=learning())
        case [part, *arguments]:
            pin_threads(1)
            device = devices.choose(devices.AUTO, 0)
            devices.enter(device)
            small = _is_slow(device)
            measure = {"attention": attention, "bits": bits, "copies": copies, "frozen": frozen, "step": step}[part]
            _print(device=devices.kind(device), small=small, found=measure(device, *arguments, small=small))


if __name__ == "__main__":
    main()
