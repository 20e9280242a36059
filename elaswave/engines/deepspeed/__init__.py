"""What a pipeline takes over from DeepSpeed: its config, and its `PipelineModule`."""
