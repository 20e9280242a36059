"""Fault injection, and the checker that verifies a run from its folder.

The checker shares no code with the job that it checks.
"""

EXPORTS = {
    "checker": "Rule RuleVerdict check digests violations",
    "fault": "Fault",
    "hosts": "HOSTS_MAX Hosts address find_router problem",
    "injector": "open_probe",
    "kinds": "Hold Kill Stop",
    "leftovers": "left_over",
    "nemesis": "Nemesis",
    "orders": "claim release send_order",
    "run_record": "read_record",
    "scenario": "FAULTS Fault Scenario What check_limits limits_of load scenario_toml",
}
