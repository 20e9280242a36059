"""A script that divides, counts or saves by its rank trains what torchrun trains, also through kills and resumes."""

import json
import re

import pytest
from support import warm
from support.combinations import only
from support.torchrun_job import ROOT, TrainJob
from test_generated_scripts import is_close, results_in
from test_rank_group import ELASTIC, run_unedited

SCRIPT = str(ROOT / "tests/support/scripts/rank_data_script.py")
CASES = {
    "trainer": "sampling,own class,sampler,subclass,stream,split,prepared,undivided,dispatched,uneven",
    "lightning": "own class,sampler,subclass,stream,given,undivided",
    "fabric": "stream,sampler,subclass,undivided",
}
SINGLE = """
import torch, transformers

class Counting(torch.utils.data.DataLoader):
    def __iter__(self):
        return ({"x": batch + number} for number, batch in enumerate(super().__iter__()))

class Sum(torch.nn.Linear):
    def forward(self, x):
        return {"loss": -super().forward(x).sum()}

class Trainer(transformers.Trainer):
    def get_train_dataloader(self):
        return Counting(torch.zeros(4, 1))

model = Sum(1, 1)
torch.nn.init.zeros_(model.weight)
plain = {"optim": "sgd", "learning_rate": 1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
Trainer(model, transformers.TrainingArguments("out", use_cpu=True, num_train_epochs=2, **plain)).train()
print("weight", model.weight.item())
"""


def run(folder, framework, cases=None, kills=None, **variables):
    variables |= {"FRAMEWORK": framework, "CASES": cases or CASES[framework], "KILLS": json.dumps(kills or {})}
    output = run_unedited(folder, 2, SCRIPT, variables, len(kills or ()))
    assert not re.search("was ended|has changed since it was made", output), output
    results = results_in(output, output)
    assert [*results] == variables["CASES"].split(","), output
    return results


@pytest.fixture(scope="module", params=only("trainer", of=["trainer", "lightning", "fabric"]))
def healthy(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("healthy")
    return request.param, folder, run(folder, request.param)


@pytest.mark.slow
def test_each_case_gives_what_torchrun_gives(healthy, tmp_path):
    framework, _, results = healthy
    stock = run(tmp_path / "stock", framework)
    assert {case: (ours, stock[case]) for case, ours in results.items() if not is_close(ours, stock[case])} == {}


@pytest.mark.draw(1, always=["lightning-False"])
@pytest.mark.parametrize("is_later", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_kills_change_no_bit(healthy, is_later, tmp_path):
    framework, _, results = healthy
    cases = [*results][2:] if is_later else [*results][:2]
    kills = {case: (number + is_later) % 2 for number, case in enumerate(cases)}
    assert run(tmp_path, framework, ",".join(cases), kills) == {case: results[case] for case in cases}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "kills"), [("trainer", {"epochs": 1, "files": 0}), ("accelerate", {"epochs": 0})]
)
def test_a_replacement_reads_the_data_at_the_others_epoch_and_place_in_a_stream(framework, kills, tmp_path):
    cases = ",".join(kills)
    assert run(tmp_path / "killed", framework, cases, kills) == run(tmp_path / "healthy", framework, cases)


@pytest.mark.slow
def test_a_resume_changes_no_bit(healthy, tmp_path):
    framework, folder, results = healthy
    if framework == "fabric":
        pytest.skip("its checkpoints resume with a whole epoch")
    assert run(tmp_path, framework, RESUME=str(folder)) == results


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("framework", "case"), [("trainer", "sampling"), ("trainer", "prepared"), ("lightning", "own class")]
)
def test_a_sharded_model_trains_the_same_through_a_kill(framework, case, tmp_path):
    sharded = run(tmp_path / "killed", framework, case, {case: 1}, SHARDED="1")
    assert is_close(sharded[case], run(tmp_path / "stock", framework, case)[case])


@pytest.mark.slow
def test_a_checkpoint_has_its_model_although_the_main_worker_has_died_in_the_scripts_save_model(tmp_path):
    run(tmp_path, "trainer", "sampling", {"saving": 0})
    assert len([*tmp_path.glob("sampling/checkpoint-*/model.safetensors")]) == 2


@pytest.mark.slow
def test_a_single_worker_calls_a_loaders_own_iteration(job: TrainJob):
    (job.folder / "single.py").write_text(SINGLE)
    agent = job.torchrun(1, command=["single.py"], launcher=warm.TORCHRUN_FRAMEWORKS, environment=ELASTIC)
    assert job.ended(agent, 240) == 0, job.output(agent)
    assert "weight 12.0" in job.output(agent)
