"""Lightning's `test` leaves tensors of inference mode in a script, and a new worker gets the others' values there."""

import pytest
import torch

from elaswave.script.variables.values import NO_BASELINE, Values, assign


@pytest.mark.parametrize("size", [2, 3])
def test_such_a_tensor_takes_another_worker_s_value_and_stays_usable(size):
    with torch.inference_mode():
        result = torch.zeros(2)
    values = Values({"result": result}).by_path.values()
    assign(next(value for value in values if value.thing is result), torch.ones(size), NO_BASELINE)
    assert result.detach().view(-1).tolist() == [1] * size
