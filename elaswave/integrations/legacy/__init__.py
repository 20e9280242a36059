"""What only serves the checkpoints that earlier releases have written under a framework."""
