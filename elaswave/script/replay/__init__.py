"""A new worker, or a resumed run, replays steps that others have done.

It runs the script's code, but gets from the `journal` what the job has told the script, and each number that a tensor
has given it. So it has the hooks, schedulers and iterators that the others have: the code that made them has run.

Most steps change nothing but values. Healthy workers find these by `inspection`, and a replay skips them. If that goes
wrong, as `verification` or an error shows, `fallback` starts again with another mode. `replay` is the loop's interface.

`inspection` decides by `variables/structure` which steps are skipped. Around a call of `next`, `variables/stack` finds
the loops, `operands` reads them, and `counters` sets them.

## Limits (replacements): What a replay gets

A replay runs the script's beginning, and the first and last step of each loop. With a prepared loader each pass
over the loader is a loop, also if a generator cycles it. Each past loop costs two steps, the code between the loops,
and a rank's share of each evaluation. A replay that advances never times out, and prints its progress. All workers of a
resumed run replay at once. In a replay, the script gets:

- from `for batch in step`, the loop's first batch; after one step none, unless that loop counts, fills a list, or sets
  a new variable;
- from `step["loss"]`, `step.collected`, `job.share`, `job.on_main` and a framework's evaluations, the recorded results;
- from `step.once`, the result of the first batch that came to that line;
- from `item()`, `tolist()`, `numpy()`, `float(t)` and `if t:` outside of batches, the recorded numbers;
- from `job.is_main`, False.

`time.sleep`, `torch.compile` and `optimizer.step()` are skipped. A new worker then joins between two steps, and gets
what was given to `job.keep`. All other values are compared, and sent if they differ, such as an average of the weights.
The events `replayed` and `variables` have the details.

A replay has these limits:

- A recorded result, such as `step.collected`, may have 16 MB, or 4 KB once the journal has 128 MB. For a larger result,
  a replay gets zeros.
- A value above 64 KB that skipped steps have changed arrives only after the replay.
- The journal takes about 30 bytes a step in memory. Above 64 MB, the oldest skipped steps are dropped. Above 1 GB, the
  oldest of all steps are dropped.
- Between two events, 262,144 numbers from tensors are recorded. A replay computes further ones from untrained weights.
- The 30,000 values that are nearest to the script are compared. The others stay as the replay left them.
- Above 256 MB, the oldest of the sandbox's temporary files are removed.
"""
