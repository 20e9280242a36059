"""The worker's side of a script that keeps its processes: it tells its agent of steps and saves."""
