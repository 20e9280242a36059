"""Compiled code is recorded with the kernels that inductor would generate, and like calls are recorded alike."""

import pytest
import torch
from torch.fx.experimental.proxy_tensor import make_fx

from elaswave.lab.playback import fusion
from elaswave.lab.playback.kernels import DEVICE, KernelRecorder
from elaswave.lab.playback.trace import COMPUTE, Kind, Trace

ROWS, WIDTH = 64, 32
MATRIX = 2 * ROWS * WIDTH  # bytes


def empty(*shape: int) -> torch.Tensor:
    return torch.empty(shape, dtype=torch.bfloat16, device=DEVICE)


def normalized(x: torch.Tensor) -> torch.Tensor:
    wide = x.float()
    return (wide * (wide.square().mean(-1, keepdim=True) + 1e-5).rsqrt()).to(x.dtype)


def recorded(function, *inputs: torch.Tensor, calls: int = 1) -> Trace:
    graph = make_fx(function, tracing_mode="fake")(*inputs)
    with KernelRecorder(trace := Trace()) as recorder:
        compiled = fusion.RecordedGraph(trace, recorder, graph, inputs)
        for _ in range(calls):
            outputs = compiled([*inputs])
    assert [x.shape for x in outputs] == [x.shape for x in function(*inputs)]
    return trace


@pytest.mark.parametrize(
    ("function", "kernels"),
    [
        (lambda x, y: [normalized(x + y)], [3 * MATRIX]),
        (lambda x, y: [total := x + y, normalized(total)], [4 * MATRIX]),
        (lambda x, y: [(x * y).sum(0), (x * y).sum(1)], [2 * MATRIX + 2 * WIDTH, 2 * MATRIX + 2 * ROWS]),
        (lambda x, y: [x[:, :16].sigmoid() * x[:, 16:]], [MATRIX + MATRIX // 2]),
        (lambda x, y: [x.exp(), y.exp()], [2 * MATRIX, 2 * MATRIX]),
    ],
    ids=["nothing between is written", "unless it escapes", "columns and rows apart", "views", "no common tensor"],
)
def test_a_fused_kernel_reads_its_inputs_once_and_writes_what_escapes(function, kernels):
    trace = recorded(function, empty(ROWS, WIDTH), empty(ROWS, WIDTH))
    assert [operation.num_bytes for operation in trace.operations] == kernels


def test_a_product_parts_kernels_and_repeated_calls_launch_the_same():
    trace = recorded(lambda x, w: [(normalized(x) @ w).relu() + x], empty(ROWS, WIDTH), empty(WIDTH, WIDTH), calls=4)
    assert [operation.kind for operation in trace.operations] == [Kind.KERNEL, Kind.PRODUCT, Kind.KERNEL] * 4
    assert trace.operations[3:6] == trace.operations[6:9] == trace.operations[9:]


def test_operations_that_are_launched_again_wait_for_their_own_exchanges():
    def overlap(trace: Trace, side: int) -> None:
        trace.order_after(side, trace.frontier(COMPUTE))
        trace.stream = side
        trace.launch(Kind.SHIFT, "exchange", 1)
        trace.stream = COMPUTE
        trace.launch(Kind.PRODUCT, "beside")
        trace.order_after(COMPUTE, trace.frontier(side))

    copied, real = Trace(), Trace()
    for trace in (copied, real):
        side = trace.new_stream()
        trace.launch(Kind.KERNEL, "first")
        overlap(trace, side)
        pending = trace.frontier(COMPUTE)
        trace.launch(Kind.KERNEL, "between")
        if trace is real:
            overlap(trace, side)
        else:
            trace.launch_again(range(1, 3), pending)
        trace.launch(Kind.KERNEL, "last")
    assert copied.operations == real.operations


def test_memory_is_counted_until_it_is_freed():
    with KernelRecorder(Trace()) as recorder:
        x = empty(ROWS, WIDTH)
        view = (x + x + x)[:1]
    assert (recorder.memory.held_bytes, recorder.memory.peak_bytes) == (2 * MATRIX, 3 * MATRIX)
    del view
    assert recorder.memory.held_bytes == MATRIX
