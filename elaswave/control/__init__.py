"""Who is a member of a job, and who is lost.

`node` and `primary` decide, without any I/O; `service` carries their decisions out; `protocol` has the messages.
"""

EXPORTS = {
    "detector": "Standing Timeouts examine_node examine_worker",
    "primary.compatibility": "CUT DATA DENORMALS DEVICE PARAMETERS SCRIPT",
    "primary.membership": "MembershipState NodeState next_view vacancies_after",
    "protocol.codec": "from_json to_json",
    "protocol.handshake": "Handshake WORKER_CONTEXT",
    "protocol.messages": "Activate Address Await Bye Depart ERRORS Failed Fate Join LeaveSoon Message NewView "
    "NodeEntry Pulse RESTS Report Spares Standby Suspect Turned VERSION WorkerHello WorkerRecord "
    "WorkerWelcome apply_delta is_id",
    "protocol.secret": "NO_FILE VARIABLE job_secret secret_problem variables_on_one_machine",
    "protocol.tls": "Tls",
    "protocol.wire": "Channel Closed Stream credentials",
    "service.node": "NodeService",
    "service.tcp": "OUTSIDE OUTSIDE_6 own_address",
}
