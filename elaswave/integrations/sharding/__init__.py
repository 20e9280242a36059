"""The way into the sharded engine for all frameworks: what a script asks of FSDP or DeepSpeed ZeRO, done by FSDP2.

`fsdp`, `zero` and `variables` read a `request.Sharding`; `model` shards by it; `optimizers` makes what a DeepSpeed
config names.
"""
