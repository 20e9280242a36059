"""What only serves the checkpoints and runs of earlier releases."""
