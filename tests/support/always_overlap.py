"""What jobs with groups import so that a tiny model's exchanges run in pieces, behind products, as large ones do."""

from elaswave.engines.pipeline.parallel import group

group.OVERLAP_ELEMENTS = 0
