"""A worker's membership in a job, for every engine: joining, committing steps, recovering from failures, leaving.

Start with `step` and `recovery`; `engine` is the interface that they call. A *view* is the agreed list of members. Its
`epoch` numbers the views, and has nothing to do with epochs of the data.
"""
