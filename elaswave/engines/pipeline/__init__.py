"""The system of the ElasWave paper: pipeline parallelism with a ZeRO-sharded optimizer that survives failures.

A recovery divides the layers and micro-batches among the survivors, and computes only what is missing of the
interrupted step. Begin with `engine`, or with the file of a mechanism:

    micro-batch resharding   planner/microbatch_resharding
    pipeline resharding      planner/pipeline_resharding
    asynchronous migration   shards/migration
    DVFS                     planner/dvfs
    interleaved ZeRO         elaswave/state/zero/interleaved_layout
    in-memory snapshots      elaswave/state/zero/snapshots
    RNG resharding           elaswave/state/rng_resharding
    dynamic communicator     elaswave/communicator/dynamic

The model lies in `layers`, `losses`, `parallel`, `models`, `optimizer` and `data`, which know no member, plan or shard.
All else keeps it alive; `build` joins the two halves. A step can be read in three files: `elaswave/core/step` has the
order of its phases, `step` the phases themselves, and `execution/executor` the passes. A recovery goes from `engine`
through `replanning` and `recovery` to `shards/migration`. All these files use the following terms:

- A *member* is a worker of the present view, the agreed list of workers. It is known by its index in that list.
- A *segment* is a run of consecutive layers that one worker computes for a micro-batch.
- A *team* is one pipeline of workers: it computes all segments of its micro-batches.
- A *unit* is a set of weights that always moves together: those of one layer, or one tied weight.
- A *bucket* is the flat buffer of all units that the same workers hold. It is reduced and gathered at once.
- A *version* is the state after the step with that number.

For an activation between GPUs, `phases/exchange` chooses the transport, `planner/timetable` orders the transfers, and
`execution/device_messages` posts and checks them.
"""
