"""torchtitan's trainer on the sharded engine; importing `trainer` makes its configs build the elastic one."""
