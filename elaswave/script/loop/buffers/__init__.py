"""What a model changes in its forward pass: buffers, caches, and some parameters. Begin with `buffers`."""
