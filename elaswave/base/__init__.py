"""What all other packages build on: clock, text, processes, members and views, the device and its kernels."""
