"""The data of a script's loop: the order of an epoch, its batches by number, and their random numbers."""
