"""Records each stage of a pipeline with the Llama of transformers, and plays the stages beside a plain 1F1B."""

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from multiprocessing.pool import Pool
from typing import Any, NamedTuple

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import elaswave
from elaswave.core import joining
from elaswave.engines.pipeline import build
from elaswave.engines.pipeline.models.cutting import next_token_loss
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.handles import PipelineJob
from elaswave.lab.playback import mirrored_stages
from elaswave.lab.playback.kernels import DEVICE, KernelRecorder
from elaswave.lab.playback.llama import COMPUTED_IN
from elaswave.lab.playback.mirrored_stages import Told
from elaswave.lab.playback.player import Played, duration_s, one_f_one_b_s, play, summary
from elaswave.lab.playback.python_calls import count_calls
from elaswave.lab.playback.recorded_device import TRACE
from elaswave.lab.playback.setup import PLAIN, SHAPES, TOTAL_OVERHEAD, Setup, Speeds
from elaswave.lab.playback.trace import Kind, Operation

STEPS = 3  # the last one is played; the others have one micro-batch, and leave it their copies and snapshots' updates
ADAMW_BYTES = 34  # that a plain pipeline moves for each element of its shard, with the casts of gradient and weight
_never_ended = list[object]()  # closing a job's attempts would end it, and wait for workers that don't exist


def record_and_play(pool: Pool, setup: Setup, conditions: Mapping[str, Speeds], contender: str) -> dict[str, Played]:
    """Record a contender in the processes of `pool`, of which each serves once, and play it in each condition."""
    if contender == PLAIN:
        layers = pool.apply(_record_plain, [setup])
        return {condition: _play_plain(layers, setup, speeds) for condition, speeds in conditions.items()}
    traces = list[list[Operation]]()
    told = Told()
    for rank in range(setup.stages):
        operations, told = pool.apply(_record_stage, [setup, contender, rank, told.header])
        traces.append(operations)
    if not told.attention:  # then it has torch's own kernel in every condition
        conditions = {name: speeds.with_attention_of(conditions[TOTAL_OVERHEAD]) for name, speeds in conditions.items()}
    played = {speeds: play(traces, setup, speeds) for speeds in {*conditions.values()}}
    return {condition: played[speeds] for condition, speeds in conditions.items()}


def _llama_config(setup: Setup, layers: int) -> LlamaConfig:
    shape = SHAPES[setup.model]
    return LlamaConfig(
        vocab_size=shape.vocabulary,
        hidden_size=shape.width,
        intermediate_size=shape.inner_width,
        num_hidden_layers=layers,
        num_attention_heads=shape.heads,
        num_key_value_heads=shape.key_heads,
        max_position_embeddings=setup.sequence_length,
    )


# -- the job ---------------------------------------------------------------------------------------------------


class _Zeros:
    """A data set whose samples are all the same."""

    repeatable = True

    def __init__(self, length: int) -> None:
        self._tokens = torch.zeros(length + 1, dtype=torch.int64)

    def __len__(self) -> int:
        return 1 << 20

    def sample(self, index: int) -> torch.Tensor:
        return self._tokens

    def identity(self) -> str:
        return "zeros"


def _record_stage(setup: Setup, numerics: str, rank: int, header: Sequence[int]) -> tuple[list[Operation], Told]:
    """Return the trace of one rank in the loop of `elaswave.train`, whose activations arrive with this `header`."""
    replicas = setup.batches_at_once
    settings = {
        "training.numerics": numerics,
        "training.precision": "bf16",
        "training.micro_batch_size": setup.batch_size,
        "training.train_batch_size": replicas * setup.batches * setup.batch_size,
        "parallelism.stages": setup.stages,
        "snapshot.copies": setup.copies,
        "snapshot.scrub_steps": STEPS - 1,  # the played step is one of those that scrub
        "elasticity.collectives": "nccl",
        "elasticity.recheck": 0,  # on GPUs, only a worker's first step has one
        "run.progress": "false",
    }
    config = elaswave.load_config(None, [f"--{key}={value}" for key, value in settings.items()])
    mirrored_stages.treat_layers_as_on_gpu()
    with KernelRecorder(TRACE) as recorder:
        told = mirrored_stages.install(setup, recorder, rank, header)
        job = PipelineJob(joining.join(config)).__enter__()
        model = job.pipeline(CausalLM(_llama_config(setup, SHAPES[setup.model].layers)), _Zeros(setup.sequence_length))
        optimizer = job.shard(build.optimizer_maker(config.optimizer), model, schedule=build.schedule_of(config))
        engine: Any = job.member.engine
        attempts = job.attempts()
        _never_ended.append(attempts)
        for attempt in attempts:
            TRACE.launch(Kind.STEP, Kind.STEP)
            if attempt.step > STEPS:
                break
            if attempt.step == STEPS:
                _ = engine.open_step.local_schedule.transfers  # a job orders them once for a plan, not in each step
                count_calls(TRACE)
            else:
                engine.set_tasks(engine.plan.tasks[:replicas])
            with attempt:
                model.forward_backward(engine.open_step.micro_batches)
                optimizer.step()
        sys.setprofile(None)
    return TRACE.operations, told


# -- the plain pipeline ----------------------------------------------------------------------------------------


class _Layer(NamedTuple):
    """The device's operations in both passes of a micro-batch through a layer, and the number of its weights."""

    forward: Sequence[Operation]
    backward: Sequence[Operation]
    weights: int


def _record_plain(setup: Setup) -> list[_Layer]:
    """Record a micro-batch in transformers' own embedding, block and head; its gradients are added to earlier ones."""
    mirrored_stages.treat_layers_as_on_gpu()
    with KernelRecorder(TRACE), DEVICE:
        model: Any = LlamaForCausalLM(_llama_config(setup, layers=1))
        trunk = model.to(COMPUTED_IN).train().model
        ids = torch.zeros(setup.batch_size, setup.sequence_length, dtype=torch.int64)
        hidden = trunk.embed_tokens(ids).detach()
        angles = trunk.rotary_emb(hidden, ids)
        passes = {
            trunk.embed_tokens: lambda _: trunk.embed_tokens(ids),
            trunk.layers[0]: partial(trunk.layers[0], position_embeddings=angles),
            model.lm_head: lambda x: next_token_loss(model.lm_head(trunk.norm(x)), ids),
        }
        layers = dict[torch.nn.Module, _Layer]()
        for module, compute in 2 * [*passes.items()]:  # the second time, there are earlier gradients
            TRACE.operations.clear()
            output = compute(hidden.detach().requires_grad_())
            middle = len(TRACE.operations)
            output.backward(torch.empty_like(output))
            weights = sum(parameter.numel() for parameter in module.parameters())
            layers[module] = _Layer(TRACE.operations[:middle], TRACE.operations[middle:], weights)
    return [*layers.values()]


def _play_plain(layers: Sequence[_Layer], setup: Setup, speeds: Speeds) -> Played:
    """Return the last stage's step in 1F1B with equally many blocks in each stage, if only the devices take time.

    The reduction is taken to be hidden. A fused AdamW follows it, and a gather over NVLink.
    """
    embedding, block, head = layers
    shape = SHAPES[setup.model]
    stages = [[block] * (shape.layers // setup.stages) for _ in range(setup.stages)]
    stages[0].append(embedding)
    stages[-1].append(head)

    def timed(stage: Sequence[_Layer], *, is_backward: bool) -> list[tuple[Operation, float]]:
        operations = [operation for layer in stage for operation in (layer.backward if is_backward else layer.forward)]
        return [(operation, duration_s(operation, setup, speeds)) for operation in operations]

    passes = [(timed(stage, is_backward=False), timed(stage, is_backward=True)) for stage in stages]
    seconds = [[sum(took_s for _, took_s in one_pass) for one_pass in both] for both in passes]
    message_bytes = COMPUTED_IN.itemsize * setup.batch_size * setup.sequence_length * shape.width
    # With several hosts, the replicas of a stage share one, so that messages cross the network.
    message_s = message_bytes / (speeds.nvlink if setup.workers <= setup.per_node else speeds.network)
    weights = sum(layer.weights for layer in stages[-1])
    shard = weights / setup.batches_at_once
    update_s = ADAMW_BYTES * shard / speeds.device_speed + COMPUTED_IN.itemsize * (weights - shard) / speeds.nvlink
    forward, backward = passes[-1]
    return summary(
        (forward + backward) * setup.batches, one_f_one_b_s(seconds, setup.batches, message_s) + update_s, speeds
    )
