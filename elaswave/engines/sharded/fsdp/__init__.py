"""Access to the private parts of FSDP2, DTensor and device meshes.

These modules know nothing of the engine. The functions of torch that the engine replaces are in `torch_patches`.
"""
