"""A warm-up compiles for the device, and leaves nothing there."""

from unittest.mock import Mock

import pytest
import torch
from support.stages import Rows, compute, empty_stage, hold

from elaswave.config import Model, from_mapping
from elaswave.engines.pipeline.layers import compilation
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.engines.pipeline.phases.warm_up import WarmUp

DEVICE = torch.device("pretend", 0)


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # which the compiler reads
def test_layers_on_a_device_find_the_code_of_the_warm_up(monkeypatch):
    monkeypatch.setattr(compilation, "BACKEND", "aot_eager")
    model = GPT(Model(layers=2, width=8, heads=2, sequence_length=8))
    worker = empty_stage(Layers(model, seed=0), source=Rows(), compiles=True)
    worker.set_device(DEVICE)
    before = torch.accelerator.memory_allocated()
    WarmUp(Mock(config=from_mapping({}), run_folder=None), worker).prepare([0])
    assert torch.accelerator.memory_allocated() <= before
    compilations = worker.held.options.compiler.compilations
    compute([hold(worker, range(4))], [(0, 0, 4)], 0)
    assert worker.held.options.compiler.compilations == compilations >= 2
    torch.compiler.reset()
