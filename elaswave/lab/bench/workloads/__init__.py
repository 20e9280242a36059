"""The models and training loops that benches time. Begin with `workload`, which all contenders train."""
