"""Scripts under the recipes for clusters, whose command lines stand as they are; the clusters are stand-ins."""

import json
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest
from support import recipes
from support.cloud import Metadata
from support.pods import Names
from support.torchrun_job import ROOT, TIMEOUT_S, TrainJob
from support.warm import Process

from elaswave.base.clock import Deadline
from elaswave.faults.hosts import Hosts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

OWN_LOOP, UNEDITED = (str(ROOT / f"tests/support/scripts/{name}_script.py") for name in ("cluster", "resharding"))
CUT_S = 60.0
RESULT = re.compile(r"^(?:bits|loss) \S+$", re.MULTILINE)


def undisturbed(job: TrainJob, *script: str, workers: int = 1) -> set[str]:
    """The last line of the script on one machine."""
    other = TrainJob(job.folder / "undisturbed")
    try:
        other.hurry()
        assert other.ended(other.torchrun(workers, command=script)) == 0, other.story()
        return results(other)
    finally:
        other.close()


def results(job: TrainJob) -> set[str]:
    found = set(RESULT.findall("".join(map(job.output, job.agents))))
    assert found, job.story()
    return found


def wait_step(job: TrainJob, script: list[str], workers: int) -> None:
    """Wait until so many workers have done a step that is still to come."""
    if script[0] == OWN_LOOP:
        job.wait_running(1, workers, job.poll())
        return

    def count() -> int:
        return sum(job.output(agent).count(f"with {workers} processes") for agent in job.agents)

    before = count()
    job._until(lambda: count() > before, TIMEOUT_S, f"a step of {workers} processes")


@pytest.mark.parametrize(
    "script",
    [[OWN_LOOP, "--steps=300"], [UNEDITED, "ddp", "300"], [UNEDITED, "fsdp", "300"]],
    ids=["own loop", "unedited DDP", "unedited FSDP"],
)
def test_hosts_of_compose_are_cut_off_for_a_minute_killed_and_added(script, job: TrainJob, hosts: Hosts):
    names = Names(job.folder / "dns", hosts)

    def start(host: int) -> Process:
        container = recipes.compose(f"host{host + 1}", TRAIN=" ".join(script), NODES="2:64")
        return job.start(names.torchrun(f"host{host + 1}", host, container.arguments), container.variables)

    agents = [start(host) for host in range(3)]
    wait_step(job, script, 6)

    cut = Deadline(CUT_S)
    hosts.router.cut([[0], [1, 2]])  # the first seed, which leads, and has rank 0
    wait_step(job, script, 4)
    time.sleep(cut.left_s())
    hosts.router.heal([[0], [1, 2]])
    wait_step(job, script, 6)
    assert "this node is still cut off from its job" in job.output(agents[0])

    agents[1].kill()
    wait_step(job, script, 4)
    agents.append(start(3))
    wait_step(job, script, 6)

    job.hurry()
    assert [job.ended(agent) for agent in agents] == [0, -signal.SIGKILL, 0, 0], job.story()
    assert not re.search("Traceback|another program|state is gone", job.outputs(10**6)), job.story()
    assert results(job) == undisturbed(job, *script)


def test_a_trainjob_of_kubeflow_loses_a_pod_and_is_suspended(job: TrainJob, hosts: Hosts):
    shutil.copy(OWN_LOOP, job.folder / "train.py")
    names = Names(job.folder / "dns", hosts, recipes.read("launch/kubeflow/trainjob.yaml")["metadata"]["name"])

    def start(index: int, host: int) -> Process:
        name, container = recipes.trainjob(index)
        words = names.torchrun(name, host, [*container.arguments, "--steps=300"])
        return job.start([sys.executable, *words], container.variables)  # imports read its variables, so it is no fork

    pods = [start(index, index) for index in range(3)]
    job.wait_running(1, 3)
    pods[0].kill()
    job.wait_size(2, job.poll())
    pods[0] = start(0, 3)
    job.wait_size(3, job.poll())  # asks for no steps, which would end the job before the pod is up
    job.wait_running(1, 3, job.poll())
    for pod in pods:
        pod.terminate()
    assert [job.ended(pod) for pod in pods] == [143] * 3, job.story()

    job.hurry()
    pods = [start(index, index) for index in range(3)]
    assert [job.ended(pod) for pod in pods] == [0] * 3, job.story()
    assert "resumes from" in "".join(map(job.output, pods))
    assert results(job) == undisturbed(job, OWN_LOOP, "--steps=300")


def test_a_notice_to_one_machine_of_skypilot_saves_the_step_of_all(job: TrainJob):
    """The machines share no disk. SkyPilot kills all as soon as one has failed, see its backends/task_codegen.py."""
    task = recipes.read("launch/skypilot.yaml")
    addresses = ["127.0.0.71", "127.0.0.72"]

    def start(rank: int, metadata: Metadata) -> Process:
        variables = task["envs"] | {
            "TRAIN": OWN_LOOP,
            "ELASWAVE_CHECKPOINT_FOLDER": f"local://{job.folder}/bucket",
            "METADATA_URL": metadata.url,
            "SKYPILOT_NODE_IPS": "\n".join(addresses),
            "SKYPILOT_NUM_NODES": str(task["num_nodes"]),
            "SKYPILOT_NUM_GPUS_PER_NODE": "0",
            "SKYPILOT_TASK_ID": job.run_id,
            "SKYPILOT_CLUSTER_INFO": json.dumps({"cluster_name": "c", "cloud": "AWS", "region": "r", "zone": "z"}),
            "ELASWAVE_RUNS": str(job.folder / ("other-disk" if rank else "runs")),
            "PATH": f"{Path(sys.executable).parent}:{job.environment['PATH']}",
        }
        return job.start(["bash", "-c", task["run"]], variables)

    with Metadata() as kept, Metadata() as taken_back:
        machines = [start(0, kept), start(1, taken_back)]
        job.wait("step_committed", step=8)
        taken_back.has_notice = True
        job._until(lambda: any(machine.poll() is not None for machine in machines), TIMEOUT_S, "the first end")
        (saved,) = (job.folder / "bucket").glob("step-*/elaswave.json")
        statuses = {job.ended(machine) for machine in machines}
        assert statuses <= set(task["resources"]["job_recovery"]["recover_on_exit_codes"]), job.story()
        assert json.loads(saved.read_text())["step"] >= max(commit.step for commit in job.history().commits)

        job.hurry()
        machines = [start(rank, kept) for rank in range(2)]
        assert [job.ended(machine) for machine in machines] == [0, 0], job.story()
    assert f"{saved.parent.name}\n" in "".join(map(job.output, machines)), "it goes on from there"
    assert results(job) == undisturbed(job, OWN_LOOP)


FRONT_DOOR = """
import hashlib, os, sys, time, torch
torch.manual_seed(0)
data = [{"x": x, "labels": y} for x, y in zip(torch.randn(40, 4), torch.randn(40, 1))]

class Model(BASE):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))

    def forward(self, x, labels):
        time.sleep(0 if os.path.exists("hurry") else 0.1)
        return {"loss": (self.layers(x) - labels).pow(2).mean()}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)

model = Model()
loader = torch.utils.data.DataLoader(data, batch_size=2, shuffle=True)
TRAIN
weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
sys.stdout.write(f"\\nbits {hashlib.sha256(weights).hexdigest()[:16]}\\n")
"""
ACCELERATE = """
from accelerate import Accelerator
accelerator = Accelerator(cpu=True)
model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), loader)
schedule = accelerator.prepare(torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9))
for epoch in range(4):
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    schedule.step()
"""
LIGHTNING = (
    "lightning.Trainer(max_epochs=4, accelerator='cpu', logger=False, enable_progress_bar=False).fit(model, loader)"
)
FRONT_DOORS = {
    "accelerate": FRONT_DOOR.replace("BASE", "torch.nn.Module").replace("TRAIN", ACCELERATE),
    "lightning": "import lightning"
    + FRONT_DOOR.replace("BASE", "lightning.LightningModule").replace("TRAIN", LIGHTNING),
}


@pytest.mark.parametrize("kind", FRONT_DOORS)
def test_an_unedited_script_saves_at_a_notice_and_resumes(kind, job: TrainJob):
    """With the variables of the recipes. `make clusters` does the same for the other kinds of scripts."""
    script = job.folder / "train.py"
    script.write_text(FRONT_DOORS[kind])
    variables = {"ELASWAVE_CHECKPOINT_EVERY_STEPS": "1000", "ELASWAVE_CHECKPOINT_RESUME": "auto"}

    def start() -> list[Process]:
        return [job.torchrun(1, "2:2", command=[str(script)], environment=variables) for _ in range(2)]

    agents = start()
    job.wait("step_committed", step=12)  # in the second epoch
    for agent in agents:
        agent.terminate()
    assert 143 in [job.ended(agent) for agent in agents], job.story()

    job.hurry()
    agents = start()
    assert [job.ended(agent) for agent in agents] == [0, 0], job.story()
    assert min(commit.step for commit in job.history().commits) > 12
    assert results(job) == undisturbed(job, str(script), workers=2)
