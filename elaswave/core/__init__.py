"""A worker's membership in a job, for every engine: joining, committing steps, recovering from failures, leaving.

Start with `step` and `recovery`; `engine` is the interface that they call. A *view* is the agreed list of members. Its
`epoch` numbers the views, and has nothing to do with epochs of the data.

`waiting` waits for replacements, and `restart` restarts all workers from a checkpoint. `checkpoints` and
`checkpoint_writer` save what each engine's `checkpoints` supplies. `checkpoint_outcomes` decides what has become of a
checkpoint, and `folder_trial` tries the folders. A resume reads through `shared_reads`.
"""
