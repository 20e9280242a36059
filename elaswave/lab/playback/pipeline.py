"""Records each stage of a pipeline with transformers' Llama or Mixtral, and plays them beside a plain 1F1B."""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module
from multiprocessing.pool import Pool
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from transformers import LlamaConfig, LlamaForCausalLM, MixtralConfig

import elaswave
from elaswave.core import joining
from elaswave.engines.pipeline.losses.next_token import next_token_loss
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.handles import PipelineJob
from elaswave.lab.playback import mirrored_stages
from elaswave.lab.playback.kernels import DEVICE, KernelRecorder
from elaswave.lab.playback.llama import COMPUTED_IN, SUMS_OF_LOSS
from elaswave.lab.playback.mirrored_stages import Told
from elaswave.lab.playback.mixture import Mixture
from elaswave.lab.playback.parallel import Layout, local_shard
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
    first, told = pool.apply(_record_stage, [setup, contender, 0, ()])
    ranks = range(setup.group_size, setup.stages * setup.group_size, setup.group_size)
    others = pool.starmap(_record_stage, [(setup, contender, rank, told.header) for rank in ranks], chunksize=1)
    traces = [first, *(operations for operations, _ in others)]
    if not told.attention:  # then it has torch's own kernel in every condition
        conditions = {name: speeds.with_attention_of(conditions[TOTAL_OVERHEAD]) for name, speeds in conditions.items()}
    played = {speeds: play(traces, setup, speeds) for speeds in {*conditions.values()}}
    return {condition: played[speeds] for condition, speeds in conditions.items()}


def _sizes(setup: Setup, layers: int, tensor: int = 1) -> dict[str, Any]:
    """Return transformers' names for the sizes of the model, or of one of its `tensor` slices."""
    shape = SHAPES[setup.model]
    return {
        "vocab_size": shape.vocabulary // tensor,
        "hidden_size": shape.width,
        "intermediate_size": shape.inner_width // tensor,
        "num_hidden_layers": layers,
        "num_attention_heads": shape.heads // tensor,
        "num_key_value_heads": shape.key_heads // tensor,
        "head_dim": shape.head_width,
        "max_position_embeddings": setup.sequence_length,
    }


def _model_config(setup: Setup) -> LlamaConfig | MixtralConfig:
    shape = SHAPES[setup.model]
    sizes = _sizes(setup, shape.layers)
    if not shape.experts:
        return LlamaConfig(**sizes)
    return MixtralConfig(**sizes, num_local_experts=shape.experts, num_experts_per_tok=shape.active_experts)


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
    replicas = setup.workers // (setup.stages * setup.group_size)
    settings = {
        "training.numerics": numerics,
        "training.precision": "bf16",
        "training.micro_batch_size": setup.batch_size,
        "training.train_batch_size": setup.batches_at_once * setup.batches * setup.batch_size,
        "parallelism.stages": setup.stages,
        "parallelism.tensor": setup.tp,
        "parallelism.expert": setup.ep,
        "optimizer.name": setup.optimizer,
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
        model = job.pipeline(CausalLM(_model_config(setup)), _Zeros(setup.sequence_length))
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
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
    """The device's operations in both passes of a micro-batch through a layer, and the numbers of its weights."""

    forward: Sequence[Operation]
    backward: Sequence[Operation]
    weights: int
    of_experts: int  # among these


def _record_plain(setup: Setup) -> list[_Layer]:
    """Record a micro-batch in transformers' own embedding, block and head; its gradients are added to earlier ones.

    A group's exchanges and the experts are torchtitan's, with sequence parallelism and a divided vocabulary.
    """
    mirrored_stages.treat_layers_as_on_gpu()
    store = import_module("torch.testing._internal.distributed.fake_pg").FakeStore()
    dist.init_process_group("fake", store=store, rank=0, world_size=setup.group_size)
    layout = Layout.of(replace(setup, workers=setup.group_size, stages=1))
    tensor = layout.tensor
    shape = SHAPES[setup.model]
    with KernelRecorder(TRACE), DEVICE:
        model: Any = LlamaForCausalLM(LlamaConfig(**_sizes(setup, 1, setup.tp)))
        trunk = model.train().model
        block = trunk.layers[0]
        cut_parts = [(block.input_layernorm, block.self_attn.o_proj)]
        if shape.experts:
            block.mlp = Mixture(shape, layout)
        else:
            cut_parts.append((block.post_attention_layernorm, block.mlp))
        for norm, last in cut_parts:
            norm.register_forward_hook(lambda _module, _inputs, x: tensor.gather(x))
            last.register_forward_hook(lambda _module, _inputs, x: tensor.scatter(x))
        model.to(COMPUTED_IN)
        ids = torch.zeros(setup.batch_size, setup.sequence_length, dtype=torch.int64)
        hidden = tensor.scatter(trunk.embed_tokens(ids)).detach()
        angles = trunk.rotary_emb(hidden, ids)

        def head(x: torch.Tensor) -> torch.Tensor:
            logits = model.lm_head(tensor.gather(trunk.norm(x)))
            for _ in range(SUMS_OF_LOSS):
                tensor.all_reduce(ids.new_empty(ids.shape, dtype=torch.float32))
            return next_token_loss(logits, ids)

        passes = {
            trunk.embed_tokens: lambda _: tensor.scatter(trunk.embed_tokens(ids)),
            block: partial(block, position_embeddings=angles),
            model.lm_head: head,
        }
        layers = dict[torch.nn.Module, _Layer]()
        for module, compute in 2 * [*passes.items()]:  # the second time, there are earlier gradients
            TRACE.operations.clear()
            output = compute(hidden.detach().requires_grad_())
            middle = len(TRACE.operations)
            output.backward(torch.empty_like(output))
            sizes = {name: local_shard(weight).numel() for name, weight in module.named_parameters()}
            of_experts = sum(size for name, size in sizes.items() if ".experts." in name)
            layers[module] = _Layer(
                TRACE.operations[:middle], TRACE.operations[middle:], sum(sizes.values()), of_experts
            )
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
    message_bytes = COMPUTED_IN.itemsize * setup.batch_size * setup.sequence_length * shape.width / setup.tp
    # With several hosts, the replicas of a stage share one, so that messages cross the network.
    message_s = message_bytes / (speeds.nvlink if setup.workers <= setup.per_node else speeds.network)
    weights = sum(layer.weights for layer in stages[-1])
    of_experts = sum(layer.of_experts for layer in stages[-1])  # which fewer workers share
    shard = (weights - of_experts + of_experts * setup.ep / setup.tp) / setup.batches_at_once
    update_s = ADAMW_BYTES * shard / speeds.device_speed + COMPUTED_IN.itemsize * (weights - shard) / speeds.nvlink
    forward, backward = passes[-1]
    return summary(
        (forward + backward) * setup.batches, one_f_one_b_s(seconds, setup.batches, message_s) + update_s, speeds
    )
