"""Shows from a script's source that it only logs the result of a call. None of the script's code runs for that."""
