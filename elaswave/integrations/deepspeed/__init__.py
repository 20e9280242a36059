"""Three ways to train with DeepSpeed: `elastic.join`, `pipeline.Pipeline`, and `launch --deepspeed` with `settings`."""
