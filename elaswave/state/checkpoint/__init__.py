"""The state on disk: written in the background, complete or not there at all, and read by any number of workers.

`folders` finds checkpoints, `pruning` deletes old ones, `manifests` describes them, `kept_file` and `tensors` have
their formats, `damage` checks them before they are loaded, and `export` converts them for other programs. `storage`
finds out what a folder can do, `uploads` publishes them where there is no rename, and `lease` keeps other jobs out.
`core.checkpoints` decides when they are written.
"""
