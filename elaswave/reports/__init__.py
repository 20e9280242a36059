"""What people see of a run: `state` folds its events into one state for terminal, page, metrics and report."""
