"""Estimates the device and host memory that a worker of a sharded job needs, without activations (pure).

The check before the first step and `elaswave plan` both go by these formulas.

NCCL takes memory for direct sends within a node. By an estimate from its source, that is 0.4 GB for each peer, so 2.8
GB on eight GPUs. It is counted, but refuses no job. A checkpoint is first copied on the device, in memory that the
worker has never needed, and then to the host during the next steps; what doesn't fit is copied to the host at once.
`tests/equivalence/sharded/test_sharded_memory.py` compares a worker's peak with plain FSDP2's, with 16 layers on
four workers.
"""

from dataclasses import dataclass

from elaswave.config import Numerics

VERSIONS = 2  # of each snapshot: the committed one, and the next
SPARE_CAPACITY_MIN_SHARDS = (
    8  # with so many shards, buffers have room for those of one worker less, and stay pinned in a recovery
)
BLOCK_WIDTH = 10  # bytes for each element of a block in FSDP2's backward pass: its weights, the next ones, gradients
PEER_BYTES = 32 * (12 << 20)
"""An estimate from NCCL's source of its buffers for sends to and from one GPU of the node: 32 channels over NVLink."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelSize:
    """The sizes of the whole model; with tensor parallelism, of one model-parallel rank's part.

    Attributes:
        state_bytes: the size of the trained weights and their optimizers' state.
        frozen_bytes: the size of the other weights; `copied_frozen_bytes`: the part that needs snapshots, as no file
            has it.
        trained_elements: the number of elements that have gradients; `block_elements`: the most that are reduced
            together.
        unsharded_bytes: the size of the unsharded weights on each device, as with ZeRO-2; `viewed_bytes`: the size of
            the weights whose shards are views of these.
        is_offloaded: weights and state lie on the host.
    """

    state_bytes: float
    trained_elements: float
    block_elements: float
    frozen_bytes: float = 0.0
    copied_frozen_bytes: float = 0.0
    unsharded_bytes: float = 0.0
    viewed_bytes: float = 0.0
    is_offloaded: bool = False


def sum_width(numerics: Numerics) -> int:
    """Return the bytes per element of a gradient sum on a device."""
    return 8 if numerics is Numerics.EXACT else 4


def connection_bytes(shards: int, mp_size: int, per_node: int, numerics: Numerics) -> int:
    """Estimate the device memory that NCCL takes for direct sends within a node, which plain FSDP2 doesn't make.

    A worker sends to all workers of its model-parallel group. If all shards are on one node and the sums are in
    fixed point, it also sends its gradients straight to each shard's owner; see `gradients.sharded_sums`.
    """
    has_direct_sends = numerics is not Numerics.FAST and shards * mp_size <= per_node
    return PEER_BYTES * (min(mp_size, per_node) - 1 + has_direct_sends * (shards - 1))


def resident_bytes(model: ModelSize, shards: int) -> float:
    """Return the bytes that stay on a device between two steps."""
    sharded_bytes = 0.0 if model.is_offloaded else model.state_bytes + model.frozen_bytes - model.viewed_bytes
    return model.unsharded_bytes + sharded_bytes / shards


def device_bytes(model: ModelSize, shards: int, numerics: Numerics) -> float:
    """Return the expected peak of torch's memory on a device; `connection_bytes` come on top.

    At that peak, the largest block's gradients are converted and reduced while the sums of earlier batches exist.
    """
    width = sum_width(numerics)
    block_bytes = (BLOCK_WIDTH + width) * model.block_elements
    return resident_bytes(model, shards) + width * model.trained_elements / shards + block_bytes


def least_device_bytes(model: ModelSize, shards: int, numerics: Numerics) -> float:
    """Return a lower bound of a device's peak memory.

    Every step after the first one reaches it, whatever its batches, precision and order of blocks.
    """
    summed_elements = max(model.trained_elements / shards, model.block_elements)
    return resident_bytes(model, shards) + sum_width(numerics) * summed_elements


def shards_of_buffers(shards: int) -> int:
    """Return the number of shards that the buffers for snapshots are sized for.

    A large job sizes them for one worker less, so that they need not be pinned anew after a failure.
    """
    return shards - (shards >= SPARE_CAPACITY_MIN_SHARDS)


def host_bytes(model: ModelSize, shards: int, remote_copies: float, *, is_pinned: bool = True) -> float:
    """Return a worker's host memory: for snapshots of its shard and of those from other nodes, and offloaded state.

    Unless they are pinned, buffers take only the pages that are written.
    """
    buffer_bytes = (model.state_bytes + model.copied_frozen_bytes) / (
        shards_of_buffers(shards) if is_pinned else shards
    )
    return VERSIONS * (1 + remote_copies) * buffer_bytes + model.is_offloaded * model.state_bytes / shards
