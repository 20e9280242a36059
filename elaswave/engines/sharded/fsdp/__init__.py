"""Access to the private parts of FSDP2, DTensor and device meshes in torch 2.13 to 2.16.

These modules know nothing of the engine. The functions of torch that the engine replaces are in `torch_patches`.
"""
