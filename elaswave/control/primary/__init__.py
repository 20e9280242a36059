"""What the primary decides for the whole job: the members of each view, and whom to refuse or evict.

Pure functions of events and time; `coordinator` is the state machine.

`ranks_with_replacement` in `membership` decides which replacements are still coming. `partitions` decides which side of
a network partition continues, by the file of `control/service/witness`. `failures` handles crash loops, with
`launch/restarts/policy` and `core/liveness`.
"""
