"""The commands of `elaswave`, one file each, with `run(argv) -> int`; and their helpers.

`main` imports a command only when it is called, so that commands without torch start fast.
"""
