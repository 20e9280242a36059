"""Calls a held layer so that it gives the same bits on any worker, and wherever the model is cut."""

from typing import Any

import torch

from elaswave.base.device_copies import copy_to_device
from elaswave.engines.pipeline.execution.held_layers import HeldLayers
from elaswave.engines.pipeline.layers import boundary
from elaswave.engines.pipeline.layers.boundary import Between, Opaque
from elaswave.engines.pipeline.layers.modules import Tensors, cast
from elaswave.engines.pipeline.layers.seeding import SeededLayers, StepAndSamples
from elaswave.engines.pipeline.layers.spec import ShellLayer
from elaswave.state.rng_resharding import Streams


class LayerCalls:
    """Seeds the random draws of each layer, and takes its output across the boundary to the next one.

    Attributes:
        streams: draws dropout masks by step and sample.
        may_be_cut: whether the job has several stages, so that a failure may put a cut between any two layers.
    """

    def __init__(self, held: HeldLayers, streams: Streams, *, may_be_cut: bool) -> None:
        self._held = held
        self.streams = streams
        self.may_be_cut = may_be_cut
        self.seeded = self.new_seeded()

    def new_seeded(self) -> SeededLayers:
        """Return a seeder of the layers' generators that has not yet seen which of them a layer draws from."""
        return SeededLayers(self.streams.seed, self._held.generator_keys, self._held.device, self._held.layers.salts)

    def set_device(self, device: torch.device) -> None:
        self.streams.device = device
        self.seeded = self.new_seeded()

    def set_seed(self, seed: int) -> None:
        """Let the layers' random draws, and their initial weights, follow from another seed."""
        self._held.layers.weights_seed = self._held.layers.whole.weights_seed = seed
        if seed != self.streams.seed:
            self.streams.seed = seed
            self.seeded = self.new_seeded()

    def enter(self, start: int, given: Any) -> tuple[Between, Tensors]:
        """Return the input of the layer `start`, from a message or the model's inputs, and the leaves of its graph."""
        held = self._held
        if start:
            return boundary.from_message(given._replace(tensors=copy_to_device(given.tensors, held.device)))
        if isinstance(first := held.modules[0], ShellLayer):
            given = first.annotated(given)
        return boundary.cross(cast(copy_to_device(given, held.device), held.weights.dtype), "", may_be_cut=False), ()

    def call(self, number: int, samples: StepAndSamples, x: Between, seeded: SeededLayers | None = None) -> Between:
        """Call a layer with its random draws seeded by step and `samples`; return its output in sendable form."""
        layers = self._held.layers
        seeded = seeded or self.seeded
        output = seeded.call(number, samples, self.streams.call_layer, self._held.calls[number], x.value())
        if number == layers.num_layers - 1:
            return Opaque(output)
        return boundary.cross(output, layers.names[number], may_be_cut=self.may_be_cut)
