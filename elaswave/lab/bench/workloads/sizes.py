"""Benches by the size of the model: a GPT of so many parameters, its memory, and the time to copy its state."""

import argparse
import math
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from elaswave.base.formatting import size
from elaswave.base.host_memory import MemoryGauge
from elaswave.config import Config, from_mapping
from elaswave.engines.pipeline.models.shape import shape_of
from elaswave.errors import BenchError

LAYERS = 8
TOKENS = 16  # of a batch: few, so that steps stay short beside what is measured
WEIGHT_BYTES = 4
STATE_BYTES = 12  # of a parameter: the weight, and two moments of AdamW
WORKER_BYTES = 32
"""Estimated memory of a worker for each parameter of the model. The pipeline engine needs most, in a recovery: it has
its shard and two snapshots in the old layout and the new."""
COPIES = 3
COPY_TIMEOUT_S = 60.0


def add_option(parser: argparse.ArgumentParser) -> None:
    about = "train GPTs of so many million parameters on few tokens, such as 1 10 100; as far as memory allows"
    parser.add_argument("--sizes", type=_millions, nargs="+", default=[], metavar="MILLIONS", help=about)


def _millions(text: str) -> float:
    """Parse a model size in millions of parameters from the command line."""
    if not 0.1 <= (millions := float(text)) <= 1e5:
        raise argparse.ArgumentTypeError("give millions of parameters, from 0.1 to 100000")
    return millions


def label(millions: float) -> str:
    return f"{millions:g}M"


def sized(config: Config, millions: float, workers: int, batches: int = 1) -> Config:
    """Return the config with a GPT of about `millions` million parameters, and `batches` micro-batches per worker.

    The micro-batches are short.
    """
    values = config.model_dump(mode="json")
    # The model has squared * width^2 + linear * width parameters; the quadratic formula gives the width.
    squared, linear = 12 * LAYERS, 2 * config.model.vocabulary + TOKENS + 13 * LAYERS
    width = (math.sqrt(linear**2 + 4e6 * squared * millions) - linear) / (2 * squared)
    values["model"] |= {"layers": LAYERS, "width": 4 * round(width / 4), "heads": 4, "sequence_length": TOKENS}
    values["training"] |= {"train_batch_size": workers * batches, "micro_batch_size": 1}
    return from_mapping(values)


def parameters(config: Config) -> int:
    """Return the number of parameters of a built-in model, or 0 for any other model."""
    shape = shape_of(config.model)
    return 0 if shape is None else sum(shape.unit_elements)


def lack_of_memory(millions: float, workers: int) -> str:
    """Return why so many workers of this size don't fit into this machine's available memory, or "" if they do."""
    needed = round(1e6 * millions * workers * WORKER_BYTES)
    available = min(pool.free_bytes for pool in MemoryGauge().pools())
    return f"needs about {size(needed)} of memory, and {size(available)} are available" if needed > available else ""


@cache
def copy_s(num_bytes: int) -> float:
    """Measure the least seconds to send so many bytes over TCP loopback, between buffers already in memory."""
    source, target = bytearray(b"\1") * num_bytes, memoryview(bytearray(b"\2") * num_bytes)
    with (
        ThreadPoolExecutor(1) as thread,
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), COPY_TIMEOUT_S) as sender,
        server.accept()[0] as receiver,
    ):
        receiver.settimeout(COPY_TIMEOUT_S)
        times = []
        for _ in range(COPIES):
            began = time.monotonic()
            sent = thread.submit(sender.sendall, source)
            rest = target
            while rest:
                if not (received := receiver.recv_into(rest)):
                    raise BenchError("the connection over loopback was closed")
                rest = rest[received:]
            sent.result()
            times.append(time.monotonic() - began)
    return min(times)
