"""What the lab adds to the names that configs and the command line know.

The product looks here by name, through `elaswave.base.plugins`, and imports what it finds when somebody asks for it.
"""

from collections.abc import Mapping

COMMANDS: Mapping[str, str] = {
    "simulate": "simulate weeks of a large job with failures, by policy",
    "bench": "measure the figures of docs/benchmarks.md",
}
"""Modules of `elaswave.lab.cli`, and what they do."""

PARTS: Mapping[str, Mapping[str, str]] = {
    "data.source": {
        "clusters": "elaswave.lab.images:Clusters",
        "digits": "elaswave.lab.images:Digits",
        "permuted digits": "elaswave.lab.images:PermutedDigits",
        "permuted mnist": "elaswave.lab.images:PermutedMnist",
        "rotated mnist": "elaswave.lab.images:RotatedMnist",
    },
    "model.name": {
        "binary": "elaswave.lab.images:BinaryPerceptron",
        "mixer": "elaswave.lab.images:Mixer",
        "perceptron": "elaswave.lab.images:Perceptron",
    },
    "model shape": {
        "binary": "elaswave.lab.shapes:binary",
        "mixer": "elaswave.lab.shapes:mixer",
        "perceptron": "elaswave.lab.shapes:perceptron",
    },
    "optimizer.name": {
        "classp": "elaswave.continual.classp:CLASSP",
        "ewc": "elaswave.continual.ewc:ElasticSGD",
        "fields": "elaswave.continual.binary:FieldAdam",
    },
    "planner.policy": {
        "torchft": "elaswave.lab.policies:TORCHFT",
        "recycle": "elaswave.lab.policies:RECYCLE",
        "oobleck": "elaswave.lab.policies:OOBLECK",
        "restart": "elaswave.lab.policies:RESTART",
    },
}
"""The import path of each part of the lab, by the setting that names it and by its name there."""
