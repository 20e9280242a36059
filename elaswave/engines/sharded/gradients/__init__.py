"""Gradient accumulation and reduction for sharded parameters, with the same bits on any number of workers.

Start reading at `sharded_sums`. `combined_sums` adds the parameters that aren't sharded, and `accumulation` connects
both to the training loop. `loss_weighting` serves context and expert parallelism.
"""
