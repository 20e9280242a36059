"""What a recipe is told that asks for expert parallelism; the bytes are computed by hand."""

import pytest
from torch import nn

from elaswave.config import Numerics
from elaswave.integrations.automodel.expert_parallelism import RoutedLayer, traffic_notice


@pytest.mark.parametrize(
    ("numerics", "is_trained", "degree", "said"),
    [
        (Numerics.EXACT, True, 4, "18.0 GiB for them in place of 768.0 MiB, 24.0 times"),
        (Numerics.COMPACT, True, 4, "12.0 GiB for them in place of 768.0 MiB, 16.0 times"),
        (Numerics.EXACT, False, 4, "6.0 GiB for them in place of 768.0 MiB, 8.0 times"),
        (Numerics.EXACT, True, 2, "18.0 GiB for them in place of 4.5 GiB, 4.0 times"),
    ],
)
def test_the_traffic_of_weights_beside_that_of_tokens(numerics: Numerics, is_trained: bool, degree: int, said: str):
    experts = nn.Linear(1 << 15, 1 << 15, bias=False, device="meta").requires_grad_(is_trained)
    notice = traffic_notice([RoutedLayer(experts, 2048, 8)] * 2, numerics, workers=4, degree=degree, tokens=4096)
    assert said in notice
    assert "ELASWAVE_OWN_PROCESSES=1" in notice
