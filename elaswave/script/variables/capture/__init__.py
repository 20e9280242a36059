"""Finds what the script has changed, at a cost that grows neither with its data nor with the step number.

A tree of `nodes` mirrors the variables: `holders` for what has parts, `leaves` for tensors, generators and sets.
`unchanged_subtree` compares whole branches at once, and `watch` scans the tree. Its changes wait in an `outbox`, and
travel as `records`, which `restore` sets in another process. Those of large arrays name `value_files`.
"""
