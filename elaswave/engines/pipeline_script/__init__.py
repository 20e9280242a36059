"""Keeps the variables and the work of a pipeline's script through failures. A config's job doesn't load this.

The body of the loop over attempts runs at least once for each step, and counts exactly once:

    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()    <- a snapshot of the variables; the step is committed
            evaluate_and_save()
                                <- a snapshot; all workers meet; a checkpoint begins; members change
    save()                      <- the job stays open until the main worker leaves the job's `with` block

After a recovery, a worker whose block was cut short goes back to a snapshot, and gets that step again. So does the next
main worker, if the last one has not come to the meeting. A committed step is not trained again. If the worker that must
repeat code has left its loop, all workers restart from a checkpoint that is one body behind.

Read next:
- `body` has the meetings, and what follows a recovery. `progress` decides there.
- `variables` has the snapshots, and gives them to new workers and checkpoints.
"""
