"""Inner loops that read memory once, in C, torch and Triton: all give the same bits."""
