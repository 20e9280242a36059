"""Tells the models of transformers and PEFT, without importing these."""

import sys


def is_of_transformers(model: object) -> bool:
    """Return whether a model is one of transformers or PEFT that lists no layers itself."""
    if hasattr(type(model), "layers"):
        return False
    return is_instance(model, "transformers", "PreTrainedModel") or is_instance(model, "peft", "PeftModel")


def is_instance(model: object, package: str, kind: str) -> bool:
    """Return whether a model is of a package's class named `kind`, without importing that package."""
    return package in sys.modules and isinstance(model, getattr(sys.modules[package], kind))
