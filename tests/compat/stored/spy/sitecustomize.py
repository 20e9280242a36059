"""Makes a resumed job write what it has loaded to the folder `LOADED_STATE`, before it computes anything.

Python runs this file at its start, as `resume.py` puts its folder on the path. So the stored scripts need no edit.
"""

import os
from pathlib import Path

from elaswave.launch.worker.import_hooks import AfterImport


def write_loaded_state(member):
    path = Path(os.environ["LOADED_STATE"])
    if hasattr(member.engine, "loop"):
        if member.engine.loop.is_main or not member.engine.loop.engine.computes_alone:
            member.engine.loop.saver.write(path)
    else:
        from elaswave.state.checkpoint.tensors import write

        saver = member.engine.saver
        shards = saver._state.shards
        shard, _ = shards.optimizer.host_slot()
        write(saver._part(member.step, shards.layout, shards.index, 0, shard.scalars, "spy"), shard.tensors, path)


def watch_first_step(_):
    from elaswave.core.member import Member

    part = Member.part

    def first_part(member, name, **fields):
        if name in ("forward", "reduce", "vote"):  # a worker that waits for mates has no forward pass
            Member.part = part
            write_loaded_state(member)
        return part(member, name, **fields)

    Member.part = first_part


AfterImport(["elaswave.core.member"], watch_first_step).begin()
