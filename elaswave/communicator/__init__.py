"""The built-in transport: links between workers, and groups whose members can change while they communicate.

`communicator` holds the connections, `group` has the collectives, and `process_group` offers them to torch.
"""
