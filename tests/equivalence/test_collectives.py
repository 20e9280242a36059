"""A collective of an unedited script has the values of all ranks, or the script falls back."""

import re

import pytest
from support.torchrun_job import TrainJob
from test_around_training import FALLS_BACK, results, run, slow

SERVED = """
rank = get_rank()
assert dist.is_initialized() and dist.get_world_size() == 2
assert summed(torch.tensor(rank + 1.0 + step)) == 3 + 2 * step
names = [None, None]
dist.all_gather_object(names, f"rank {rank}")
assert names == ["rank 0", "rank 1"]
parts = None if rank else [torch.zeros(()), torch.zeros(())]
dist.gather(torch.tensor(rank + 5.0), gather_list=parts, dst=0)
assert rank or parts == [5, 6]
told = [rank or "go"]
dist.broadcast_object_list(told)
assert told == ["go"]
"""
SKIPS = "not summed(loss.detach()).isfinite()"


@pytest.mark.parametrize("kind", ["trainer", slow("accelerate")])
def test_before_between_and_after_steps_they_have_the_values_of_all_ranks(kind, job: TrainJob):
    during = f"step == 3 and exec({SERVED!r}, globals(), locals())"
    assert FALLS_BACK not in run(job, kind, BEFORE=SERVED, DURING=during, AFTER=SERVED)
    assert len(results(job)) == 1


def test_in_the_body_of_a_scripts_loop_they_have_the_values_of_all_ranks(job: TrainJob):
    assert FALLS_BACK not in run(job, "accelerate", DURING=SERVED)
    assert len(results(job)) == 1


@pytest.mark.parametrize("kind", [slow("accelerate"), slow("trainer")])
def test_those_for_metrics_and_a_kill_change_no_bit(kind, job: TrainJob):
    during = "step == 3 and get_rank() and die_once(); summed(torch.ones(()))"
    assert FALLS_BACK not in run(job, kind, LOSS="(summed(loss.detach()), loss)[1]", DURING=during)
    assert (job.folder / "died").exists()
    run(job, kind)
    wounded, without_collectives = results(job)
    assert wounded == without_collectives


@pytest.mark.slow
def test_one_that_is_not_served_falls_back_and_is_named(job: TrainJob):
    output = run(job, "accelerate", BEFORE="dist.reduce(torch.ones(1), 0)")
    assert re.search(rf"torch\.distributed\.\S*reduce at <string>:1.*{FALLS_BACK}", output), output
    assert len(results(job)) == 1


def test_a_sampler_that_asks_for_its_rank_stays_elastic_and_the_next_main_worker_has_rank_0(job: TrainJob):
    sampler = "torch.utils.data.SequentialSampler.__iter__ = lambda _: iter(range(*part_of(len(samples))))"
    part = "globals().update(part_of=lambda rows: (get_rank(), rows, 2) if dist.is_initialized() else (rows,))"
    code = {"DURING": "step == 3 and not get_rank() and die_once()", "SAVING": "assert os.environ['RANK'] == '0'"}
    assert FALLS_BACK not in run(job, "accelerate", BEFORE=f"{part}; {sampler}", **code)
    run(job, "accelerate")
    wounded, plain = results(job)
    assert wounded == plain


def test_all_workers_skip_a_step_in_which_one_loss_is_not_finite(job: TrainJob):
    after = "assert model.weight.isfinite().all(); assert framework._optimizers[0].state[model.weight]['step'] == 5"
    code = {"BEFORE": "samples[7] = torch.nan", "SKIPS": SKIPS, "AFTER": after}
    assert FALLS_BACK not in run(job, "accelerate", **code)
    assert FALLS_BACK not in run(job, "accelerate", **code, DURING="step == 2 and get_rank() and die_once()")
    healthy, wounded = results(job)
    assert healthy == wounded
