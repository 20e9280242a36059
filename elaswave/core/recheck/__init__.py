"""Detection of silent data corruption: a batch is bitwise identical on any worker, so a second one can check it."""
