"""A worker's process: how it comes into its job, claims its GPU, talks to its agent, and ends."""
