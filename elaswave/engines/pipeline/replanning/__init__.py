"""What a running job measures, and how it has the `planner` make new plans of that."""
