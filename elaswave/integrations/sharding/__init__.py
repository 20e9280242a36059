"""The way into the sharded engine for all frameworks: what a script asks of FSDP or DeepSpeed ZeRO, done by FSDP2.

`fsdp`, `zero` and `variables` read a `request.Sharding`; `model` shards by it; `optimizers` makes what a DeepSpeed
config names.

With FSDP2 under the Trainer or Accelerate, the embeddings, the last norm and the output layer are gathered together,
and are shards again after an evaluation's batch. A forward pass finds no earlier batch's gradients in `.grad`. A
message says so at the start. An optimizer's `step` that the script has written is first tried on small parameters, and
gets plain tensors in place of the sharded ones.
"""
