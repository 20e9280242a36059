"""Whatever reads a user's tensor as bytes gets its values, however they lie in memory."""

import warnings

import numpy as np
import pytest
import torch

from elaswave.communicator import spans
from elaswave.engines.pipeline.data.torch_dataset import as_indexed_dataset
from elaswave.engines.pipeline.layers.messages import pack
from elaswave.engines.pipeline.layers.module_copies import digest_of_tensor
from elaswave.script.data.batches import digest_of_batch
from elaswave.script.variables.values import digest_of
from elaswave.state import states
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.numerics.digests import digest_of_all, flat

TABLE = torch.arange(1.0, 13.0).view(3, 4)
COMPLEX = torch.complex(TABLE, TABLE + 1)
TENSORS = {
    "one element with a stride": TABLE.T[1, :1],
    "the same in bfloat16": TABLE.bfloat16().T[1, :1],
    "the same with a gradient": TABLE.clone().requires_grad_().T[1, :1],
    "one expanded element": torch.tensor(3.0).expand(1),
    "no element with a stride": TABLE.T[1, :0],
    "no rows": TABLE[:0],
    "no dimensions": TABLE[1, 2],
    "transposed": TABLE.T,
    "with gaps": TABLE[:, ::2],
    "expanded": TABLE[0].expand(2, 4),
    "conjugate": COMPLEX.conj(),
    "one conjugate": COMPLEX[1, 1].conj(),
    "negated": COMPLEX.conj().imag,
    "one negated": COMPLEX[1, :1].conj().imag,
    "truth values": (TABLE > 5).T,
}
READERS = {
    "bytes": lambda tensor: bytes_of(tensor).tolist(),
    "weights": lambda tensor: digest_of_all({"": flat(tensor)}) if tensor.numel() else 0,
    "flat": lambda tensor: flat(tensor).view(torch.uint8).tolist(),
    "batch": lambda tensor: digest_of_batch({"x": tensor}),
    "variable": lambda tensor: digest_of({"x": tensor.detach()}),
    "state": lambda tensor: states.from_text(states.as_text(tensor, 1 << 10)).tolist(),
    "buffer of a stage": lambda tensor: digest_of_tensor(tensor) if tensor.numel() else "",
    "activation": lambda tensor: pack([tensor]).tolist(),
    "data of a pipeline": lambda tensor: as_indexed_dataset([(tensor, 0)], 1).identity(),
}


@pytest.mark.parametrize("name", TENSORS)
def test_every_reader_sees_the_values_of_a_view(name):
    view = TENSORS[name]
    plain = torch.tensor(view.tolist(), dtype=view.dtype).view(view.shape)
    for reader, read in READERS.items():
        assert read(view) == read(plain), reader


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_one_element_with_a_stride_is_written_in_its_own_memory(dtype):
    for write in (lambda view: bytes_of(view).zero_(), lambda view: spans.flat(view).fill(0)):
        table = torch.ones(2, 2, dtype=dtype)
        write(table.T[1, :1])
        assert table.tolist() == [[1, 0], [1, 1]]


@pytest.mark.parametrize(
    "convert",
    [
        torch.Tensor.to_sparse,
        torch.Tensor.to_sparse_csr,
        lambda table: torch.nested.nested_tensor([table[0], table[1, :2]]),
        lambda table: torch.nested.nested_tensor([table[0], table[1, :2]], layout=torch.jagged),
        lambda table: torch.quantize_per_tensor(table, 0.5, 0, torch.qint8),
        lambda table: np.array([[*row] for row in table.tolist()], dtype=object),
    ],
)
def test_samples_of_other_layouts_are_told_apart_by_their_values(convert):
    with warnings.catch_warnings(action="ignore"):  # torch calls some of them experimental
        samples = [convert(TABLE), convert(TABLE.clone()), convert(TABLE + 1)]
        first, same, other = map(digest_of_batch, samples)
    assert first == same != other
