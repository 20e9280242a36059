"""Links between workers, and groups whose members can change while they communicate.

`mesh` holds the connections, `group` has the collectives, and `process_group` offers them to torch.
"""

EXPORTS = {
    "background_reader": "BackgroundReader",
    "collectives": "ExposedTensors table_of",
    "device_group": "DeviceGroup HostStaging TRANSFER_BLOCK block_elements",
    "group": "Group GroupSpec",
    "guard": "Guard",
    "inbox": "LEFT_BEHIND_S PendingMessage",
    "link": "PIECES_MAX PROBE_BYTES",
    "mesh": "Mesh POLL_MAX_S",
    "process_group": "ElasticProcessGroup completed_work",
    "spans": "Messages Spans blocks equal_spans spread",
    "torch_group": "FORMING_MAX TorchGroup check resolve why_slow",
}
