"""A script's own loop over a prepared loader, for Accelerate and Fabric."""
