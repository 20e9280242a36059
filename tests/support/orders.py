"""The samples that a pipeline trains, for plain loops that are compared with it."""

from elaswave.engines.pipeline.data.microbatch import shuffled_index


def sample_ids(
    *, seed: int, step: int, micro_batch: int, micro_batch_size: int, train_batch_size: int, num_samples: int
) -> tuple[int, ...]:
    """Return a micro-batch's samples in a training of one source with batches of one size."""
    first = (step - 1) * train_batch_size + micro_batch * micro_batch_size
    return tuple(shuffled_index(seed, position, num_samples) for position in range(first, first + micro_batch_size))
