"""The vote carries the tokens of each expert at the same place on all members."""

from types import SimpleNamespace

import torch

from elaswave.engines.pipeline.phases.adjustments import encode_expert_loads


def parts_with(bias_rates, loads):
    table = SimpleNamespace(parameters=[torch.zeros(size) for size in (2, 5, 3)])
    layers = SimpleNamespace(bias_rates=bias_rates, parameter_table=table)
    return layers, SimpleNamespace(expert_loads=loads)


def test_the_experts_of_other_stages_count_as_zero():
    loads = encode_expert_loads(*parts_with({2: 0.1, 0: 0.1}, {2: torch.tensor([7, 0, 2**53 + 1])}))
    assert loads.tolist() == [0, 0, 7, 0, 2**53 + 1]


def test_a_model_without_biases_of_routers_adds_nothing_to_the_vote():
    assert encode_expert_loads(*parts_with({}, {})).size == 0
