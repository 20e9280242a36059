"""A new worker, or a resumed run, replays steps that others have done.

It runs the script's code, but gets from the `journal` what the job has told the script, and each number that a tensor
has given it. So it has the hooks, schedulers and iterators that the others have: the code that made them has run.

Most steps change nothing but values. Healthy workers find these by `inspection`, and a replay skips them. If that goes
wrong, as `verification` or an error shows, `fallback` starts again with another mode. `replay` is the loop's interface.

`inspection` decides by `variables/structure` which steps are skipped. Around a call of `next`, `variables/stack` finds
the loops, `operands` reads them, and `counters` sets them.

In a replay, the script gets:

- from `for batch in step`, the loop's first batch; after one step none, unless that loop counts, fills a list, or sets
  a new variable;
- from `step["loss"]`, `step.collected`, `job.share`, `job.on_main` and a framework's evaluations, the recorded results;
- from `step.once`, the result of the first batch that came to that line;
- from `item()`, `tolist()`, `numpy()`, `float(t)` and `if t:` outside of batches, the recorded numbers;
- from `job.is_main`, False.
"""
