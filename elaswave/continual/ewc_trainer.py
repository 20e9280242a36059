"""The public name of elastic weight consolidation under the Trainer of transformers, which is part of the add-on."""

from elaswave.integrations.ewc_trainer import EWCTrainer

__all__ = ["EWCTrainer"]
