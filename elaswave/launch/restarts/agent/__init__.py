"""The agent's side of a script that keeps its processes: it watches them, and restarts them all."""
