"""The parts of `elaswave bench growth`: how costs scale with the number of workers, and with the length of a run."""
