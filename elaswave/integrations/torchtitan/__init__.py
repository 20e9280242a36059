"""torchtitan's trainer on the sharded engine; `trainer.install` makes its configs build the elastic one."""
