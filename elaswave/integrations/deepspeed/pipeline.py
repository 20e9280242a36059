"""The public name of a pipeline that is made from DeepSpeed's `PipelineModule`."""

from elaswave.engines.deepspeed.pipeline import Pipeline

__all__ = ["Pipeline"]
