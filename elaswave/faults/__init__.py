"""Fault injection, and the checker that verifies a run from its folder.

The checker shares no code with the job that it checks.
"""

EXPORTS = {
    "checker": "Rule RuleVerdict check digests violations",
    "fault": "Fault KINDS",
    "hosts": "HOSTS_MAX Hosts address find_router problem",
    "injector": "open_probe",
    "kinds": "Hold Kill Stop Wrong",
    "leftovers": "left_over",
    "nemesis": "Nemesis",
    "orders": "claim release send_order",
    "run_record": "read_record",
    "scenario": "FAULTS Fault Scenario What check_limits from_values limits_of load scenario_toml",
}
