"""Running values: what a script's loop over batches accumulates in its own variables, made true on every worker."""
