"""The layers on one worker: forward, backward, and the sums of their gradients.

`stage` computes, `executor` runs a worker's list of operations; `device_messages` sends its results by NCCL.
"""
