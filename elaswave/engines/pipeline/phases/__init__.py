"""The parts of a step's phases, which `step` calls in order."""
