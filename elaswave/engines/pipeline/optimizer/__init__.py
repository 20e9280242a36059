"""The optimizer, its parameter groups and its schedule, as a config describes them."""
