"""What every adapter builds on: the job, the launcher, and the world that a script sees; see docs/extending.md."""
