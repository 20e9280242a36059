"""The basics that all other packages build on: clock, text, processes, members and views, the device, kernels."""
