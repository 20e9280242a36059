"""Import this in place of `elaswave.integrations.lightning` if you use `pytorch_lightning` or `lightning_fabric`."""

from elaswave.integrations import lightning_names

lightning_names.choose(lightning_names.STANDALONE)

from elaswave.integrations.lightning import FabricStrategy, TrainerStrategy  # noqa: E402

__all__ = ["FabricStrategy", "TrainerStrategy"]
