"""A collective of an unedited script has the values of all ranks, or the script falls back."""

import re

import pytest
from support.combinations import only
from support.torchrun_job import TrainJob
from test_around_training import FALLS_BACK, results, run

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


@pytest.mark.slow
def test_before_between_and_after_steps_they_have_the_values_of_all_ranks(job: TrainJob):
    assert FALLS_BACK not in run(job, "accelerate", BEFORE=SERVED, DURING=SERVED, AFTER=SERVED)
    assert len(results(job)) == 1


OWN_PARALLELISM = {
    "DDP": "globals().update(kept=torch.nn.parallel.DistributedDataParallel(Model(4, 2)))",
    "DDP in a given group": "globals().update(kept=torch.nn.parallel.DistributedDataParallel(Model(4, 2), "
    "process_group=dist.new_group()))",
    "ZeroRedundancyOptimizer": "from torch.distributed.optim import ZeroRedundancyOptimizer as Zero; "
    "Zero(model.parameters(), torch.optim.SGD)",
    "DistributedSampler": "import functools; data = torch.utils.data; "
    "globals().update(DataLoader=functools.partial(data.DataLoader, sampler=data.DistributedSampler(samples)))",
    "a collective in a collator": "import functools; "
    "globals().update(DataLoader=functools.partial(DataLoader, collate_fn=lambda rows: summed(torch.stack(rows))))",
}


@pytest.mark.parametrize("name", only("ZeroRedundancyOptimizer", of=OWN_PARALLELISM))
def test_a_script_that_needs_a_group_of_processes_falls_back(name, job: TrainJob):
    assert FALLS_BACK in run(job, "accelerate", BEFORE=OWN_PARALLELISM[name])
    assert len(results(job)) == 1


@pytest.mark.slow
def test_a_subgroup_beside_which_a_rank_has_none_falls_back(job: TrainJob):
    output = run(job, "accelerate", workers=3, BEFORE="dist.new_group([0, 1])")
    assert re.search(rf"no group of their own.*{FALLS_BACK}", output), output


@pytest.mark.slow
def test_a_sampler_that_asks_for_its_rank_stays_elastic_and_the_next_main_worker_has_rank_0(job: TrainJob):
    sampler = "torch.utils.data.SequentialSampler.__iter__ = lambda _: iter(range(*part_of(len(samples))))"
    part = "globals().update(part_of=lambda rows: (get_rank(), rows, 2) if dist.is_initialized() else (rows,))"
    code = {"DURING": "step == 3 and not get_rank() and die_once()", "SAVING": "assert os.environ['RANK'] == '0'"}
    assert FALLS_BACK not in run(job, "accelerate", BEFORE=f"{part}; {sampler}", **code)
    run(job, "accelerate")
    faulty, plain = results(job)
    assert faulty == plain


@pytest.mark.slow
def test_all_workers_skip_a_step_in_which_one_loss_is_not_finite(job: TrainJob):
    after = "assert model.weight.isfinite().all(); assert framework._optimizers[0].state[model.weight]['step'] == 5"
    code = {"BEFORE": "samples[7] = torch.nan", "SKIPS": SKIPS, "AFTER": after}
    assert FALLS_BACK not in run(job, "accelerate", **code)
    assert FALLS_BACK not in run(job, "accelerate", **code, DURING="step == 2 and get_rank() and die_once()")
    healthy, faulty = results(job)
    assert healthy == faulty
