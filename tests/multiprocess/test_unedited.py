"""Scripts for torchrun that know nothing of elaswave keep their processes, and begin again from their own snapshot.

That no process is left is checked at the end of every job.
"""

import os
import signal
import sys
from pathlib import Path

import pytest
import torch
from support.launch_job import ToyJob
from support.training import says_little
from support.warm import Process

from elaswave.state.checkpoint.manifests import MANIFEST_FILE

SCRIPT = Path(__file__).parents[1] / "support/scripts/ddp_script.py"
FORKED = {"ELASWAVE_FORK_SERVER": "1"}
SEVERAL = "start-0-1,backward-1-1,save-2-0,forward-3-2,end-4-0"
GROUP = "import os, torch.distributed as dist\ndist.init_process_group('gloo')\n"
WAITS = """
import os, signal, subprocess, sys, time
import torch.distributed as dist

def tell(what):
    open(f"{what}-{os.environ['RANK']}", "w").close()

def save(*_):
    tell("saved")
    sys.exit()

signal.signal(signal.SIGTERM, save)
dist.init_process_group("gloo")
subprocess.Popen(["sleep", "600"])
tell("waits")
try:
    time.sleep(600)
except KeyboardInterrupt:
    tell("interrupted")
"""
REFUSED = """
import os
from accelerate import Accelerator, DataLoaderConfiguration
from torch.utils.data import DataLoader
accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(dispatch_batches=True))
accelerator.prepare(DataLoader(range(8)))
restarts = os.environ["TORCHELASTIC_RESTART_COUNT"]
accelerator.wait_for_everyone()  # who ends earlier can't answer others that still connect
print(f"processes: {accelerator.num_processes} restarts: {restarts}")
"""

COUNTS = """
import torch
from accelerate import Accelerator
torch.manual_seed(0)
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model = torch.nn.Linear(4, 1)
data = torch.utils.data.TensorDataset(torch.ones(16, 4))
parts = accelerator.prepare(model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(data))
for number, (x,) in enumerate(parts[2]):
    accelerator.backward(parts[0](x).sum())
    if number % 4 == 3:  # the elastic class needs a call in each step of two batches, and learns that in the first
        parts[1].step()
print("processes:", accelerator.num_processes)
"""

AHEAD = """
import torch
from accelerate import Accelerator
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model = torch.nn.Linear(4, 1)
data = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(16, 4)))
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), data)
batches = iter(loader)
for x, in [next(batches), next(batches)]:  # as scripts do that count the tokens of a step before they compute it
    accelerator.backward(model(x).sum())
print("processes:", accelerator.num_processes)
"""


TRAINER = """
import os
{first}
import torch
from transformers import TrainingArguments
{before}
arguments = TrainingArguments("out", max_steps=2, learning_rate={rate}, save_strategy="no", use_cpu=True)
from transformers import GPT2Config, GPT2LMHeadModel, Trainer
rows = [torch.tensor([ord(letter)] * 4) for letter in set("abcdefghijklmnop")]
model = GPT2LMHeadModel(GPT2Config(vocab_size=128, n_embd=8, n_layer=1, n_head=1))
Trainer(model, arguments, train_dataset=[dict(input_ids=row, labels=row) for row in rows]).train()
"""
NOT_FORKED = 'os.environ["PYTORCH_ALLOC_CONF"] = ""'  # forks would have one seed of hashes anyway
AGAIN = "The script begins again as under torchrun"


def train(job: ToyJob, name: str, kills: str = "none", workers: int = 3, nodes: int = 1) -> tuple[str, bytes]:
    """What a job shows, and the snapshot that it leaves."""
    folder = job.folder / name
    folder.mkdir()
    short = "--rdzv-conf=start_timeout_s=1,wait_for_workers_s=0.5"  # the limits are those of processes that join
    started = {"options": [short] * (nodes == 1), "command": [str(SCRIPT), str(folder), kills], "environment": FORKED}
    agent, *others = (job.torchrun(workers // nodes, str(nodes), **started) for _ in range(nodes))
    assert [job.ended(node) for node in (agent, *others)] == [0] * nodes, job.story()
    assert len(list(folder.glob("done-*"))) == workers
    weights, state, _ = torch.load(folder / "snapshot.pt")
    tensors = [*weights.values(), state["state"][0]["exp_avg"]]
    return job.output(agent), b"".join(one.numpy().tobytes() for one in tensors)


def start(job: ToyJob, text: str, nodes: str = "1", *options: str) -> Process:
    """Start a script with two processes under torchrun, which takes less time than `elaswave run`."""
    (job.folder / "script.py").write_text(text)
    return job.torchrun(2, nodes, options=options, command=["script.py"], environment=FORKED)


def start_command(job: ToyJob, text: str) -> Process:
    (job.folder / "script.py").write_text(text)
    return job.start([sys.executable, "-m", "elaswave.cli.main", "run", "--workers", "2", "script.py"], FORKED)


def test_a_script_that_loses_processes_leaves_the_same_snapshot(job: ToyJob):
    shown, undisturbed = train(job, "undisturbed")
    assert shown.count("ddp_script.py keeps its 3 processes: if one fails, all restart") == 1
    assert "died" not in shown
    shown, faulty = train(job, "faulty", SEVERAL)
    assert faulty == undisturbed
    assert shown.count("SIGKILL; all processes began again after") == len(SEVERAL.split(",")), shown
    assert "Traceback" not in shown, "those that miss a process are not what went wrong"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("begin", "number", "left"),
    [(start, signal.SIGTERM, "saved"), (start_command, signal.SIGINT, "interrupted"), (start, signal.SIGKILL, None)],
)
def test_a_signal_reaches_the_script(begin, number, left, job: ToyJob):
    command = begin(job, WAITS)
    wait_files(job, "waits-?", 2)
    command.send_signal(number)
    assert job.ended(command) in (-number, 128 + number), job.story()
    assert {path.name for path in job.folder.glob("*ed-?")} == ({f"{left}-0", f"{left}-1"} if left else set())
    assert "current step" not in job.output(command), "it has no steps"
    assert ("repeat it to" in job.output(command)) == (left is not None)


@pytest.mark.parametrize(
    ("text", "status", "told"),
    [
        (
            f"{GROUP}if dist.get_rank():\n    {{}}['nothing']\ndist.barrier()\n",
            1,
            "elaswave: error: KeyError: 'nothing'",
        ),
        ("import sys\nsys.exit(3)", 3, "error: exit code 3"),
        (REFUSED, 0, "processes: 2 restarts: 0"),
        pytest.param(COUNTS, 0, AGAIN, marks=pytest.mark.slow),
        pytest.param(AHEAD, 0, AGAIN, marks=pytest.mark.slow),
    ],
    ids=["raises", "exits", "refused", "refused later", "refused at once"],
)
def test_a_script_ends_as_under_torchrun(text, status, told, job: ToyJob):
    agent = start(job, text)
    assert job.ended(agent) == status, job.story()
    assert told in job.output(agent)
    assert job.output(agent).count("Traceback") == (status == 1), "once, however often it is tried"


def test_a_refused_script_that_should_resume_does_not_begin_at_its_first_step(job: ToyJob):
    (job.folder / "script.py").write_text(REFUSED)
    (checkpoint := job.folder / "saved/step-00000100").mkdir(parents=True)
    (checkpoint / MANIFEST_FILE).write_text("{}")  # the refusal comes before anything reads it
    settings = {"ELASWAVE_SETTINGS": "--checkpoint.resume=auto --checkpoint.folder=saved"}
    agent = job.torchrun(2, command=["script.py"], environment=FORKED | settings)
    assert job.ended(agent) == 1, job.story()
    assert AGAIN not in job.output(agent)
    assert "processes: 2" not in job.output(agent)
    assert "dispatch_batches" in job.output(agent)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "told"),
    [
        ({"first": NOT_FORKED}, "starts as an elastic job"),
        ({"rate": "1 / os.getpid()"}, AGAIN),
        ({"before": "__import__('accelerate').PartialState(cpu=True)"}, "starts as an elastic job"),
    ],
    ids=["arguments first", "workers differ", "has a process group"],
)
def test_a_trainer_begins_again_only_for_what_is_not_elastic(parts, told, job: ToyJob):
    agent = start(job, TRAINER.format(**{"first": "", "before": "", "rate": 0.1} | parts))
    assert job.ended(agent, timeout_s=200) == 0, job.story()
    assert told in job.output(agent)
    assert ("keeps its 2 processes" in job.output(agent)) is (told == AGAIN)
    assert told == AGAIN or says_little(job.output(agent)), job.story()


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        "TrainingArguments('out', use_cpu=True, deepspeed={'zero_optimization': {'stage': 3}})",
        "os.environ['ACCELERATE_USE_DEEPSPEED'] = 'true'; TrainingArguments('out', use_cpu=True)",
        "TrainingArguments('out', use_cpu=True)",
    ],
    ids=["by arguments", "by variables", "by itself"],
)
def test_the_collectives_of_deepspeed_have_the_values_of_all_ranks(arguments, job: ToyJob):
    pytest.importorskip("deepspeed")
    lines = ["import os", "from transformers import TrainingArguments", arguments, "from deepspeed import comm, ops"]
    lines += ["ops.__compatible_ops__['deepspeed_shm_comm'] = False"]  # it would take minutes to compile
    lines += ["import torch", "comm.init_distributed('gloo')", "comm.barrier()"]
    lines += ["total = torch.tensor(comm.get_rank() + 1)", "comm.all_reduce(total)", "print('total:', int(total))"]
    agent = start(job, "\n".join(lines))
    assert job.ended(agent, timeout_s=200) == 0, job.story()
    assert "total: 3" in job.output(agent)
    assert (AGAIN in job.output(agent)) is ("deepspeed" not in arguments.lower())


NAMING_SCRIPTS = {  # each has 16 samples in batches of 2, and prints its number of steps
    "accelerate": """
from accelerate import Accelerator
accelerator = Accelerator()
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
for x in loader:
    accelerator.backward(model(x).sum())
    optimizer.step()
print("steps:", len(loader))
""",
    "a loop of its own": """
import accelerate
model = torch.nn.Linear(4, 1)
with elaswave.join() as job:
    assert type(accelerate.Accelerator()).__module__ == "accelerate.accelerator"
    job.keep(model)
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(16, 4), 2), batches_per_step=2):
        for x in step:
            model(x).sum().backward()
print("steps:", job.step)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["accelerate", "a loop of its own"])
def test_a_script_that_names_elaswave_is_one_job_with_whatever_it_trains(kind, job: ToyJob):
    agent = start(job, f"import elaswave, torch{NAMING_SCRIPTS[kind]}")
    assert job.ended(agent, timeout_s=200) == 0, job.story()
    assert job.output(agent).count("steps: 4") == 2, job.story()
    assert ("starts as an elastic job" in job.output(agent)) is (kind != "a loop of its own")
    assert says_little(job.output(agent)), job.story()


@pytest.mark.slow
def test_a_script_without_torch_is_told_that_each_process_runs_alone(job: ToyJob):
    command = start_command(job, "print('trained')")
    assert job.ended(command) == 0, job.story()
    assert "each process has run the whole script on its own" in job.output(command)


def test_a_stopped_process_counts_as_lost(job: ToyJob):
    text = "if os.environ['RANK'] + os.environ['TORCHELASTIC_RESTART_COUNT'] == '10':\n    os.kill(os.getpid(), 19)\n"
    agent = start(job, f"{GROUP}{text}dist.barrier()\n")
    assert job.ended(agent) == 0, job.story()
    assert "rank 1" in job.output(agent)


HICCUPS = """
import os, pathlib, torch.distributed as dist
dist.init_process_group("gloo")
snapshot = pathlib.Path("snapshot")
for step in range(int(snapshot.read_text()) + 1 if snapshot.exists() else 1, 100):
    dist.barrier()
    if dist.get_rank() == dist.get_world_size() - 1:
        snapshot.write_text(str(min(step, 35)))
        if step % 10 == 9:
            raise OSError("the disk hiccups")
"""


def test_progress_resets_the_count_of_an_error_and_all_nodes_name_its_cause(job: ToyJob):
    """Snapshots get newer until step 35, so only the error of step 39 repeats without progress."""
    agents = [start(job, HICCUPS, "2") for _ in "ab"]
    assert [job.ended(agent) for agent in agents] == [1, 1], job.story()
    for agent in agents:
        assert job.output(agent).count("rank 3 (pid") >= 6
        assert job.output(agent).count("all processes began again on 2 nodes") == 6
        assert job.output(agent).endswith("elaswave: error: OSError: the disk hiccups\n")
    assert "".join(map(job.output, agents)).count("Traceback") == 1, job.story()


@pytest.mark.slow
def test_processes_lost_on_several_nodes_leave_the_same_snapshot(job: ToyJob):
    _, undisturbed = train(job, "undisturbed")
    shown, faulty = train(job, "faulty", SEVERAL, nodes=3)
    assert faulty == undisturbed
    assert shown.count("SIGKILL; all processes began again on 3 nodes") == len(SEVERAL.split(",")), shown
    assert "Traceback" not in shown


def wait_files(job: ToyJob, pattern: str, count: int) -> None:
    job.wait_until(lambda: len(list(job.folder.glob(pattern))) >= count)


@pytest.mark.slow
def test_nodes_that_are_all_told_to_end_let_the_script_save(job: ToyJob):
    slow = WAITS.replace('tell("saved")', 'time.sleep(4 * (dist.get_rank() == 0)); tell("saved")')
    agents = [start(job, slow, "2", "--rdzv-conf=leave_status=75") for _ in "ab"]
    wait_files(job, "waits-?", 4)
    for agent in agents:
        agent.send_signal(signal.SIGTERM)
    assert [job.ended(agent) for agent in agents] == [128 + signal.SIGTERM] * 2, job.story()
    assert len(list(job.folder.glob("saved-?"))) == 4


@pytest.mark.slow
def test_a_script_that_needs_all_nodes_waits_for_another_and_then_ends(job: ToyJob):
    text = WAITS.replace('tell("waits")', 'tell("waits" + os.environ["TORCHELASTIC_RESTART_COUNT"])')
    patience = "--rdzv-conf=leave_status=75,wait_for_workers_s=8"
    first, second = (start(job, text, "2", patience) for _ in "ab")
    wait_files(job, "waits0-?", 4)
    second.send_signal(signal.SIGTERM)
    assert job.ended(second) == 75, job.story()
    third = start(job, text, "2", patience)
    wait_files(job, "waits1-?", 4)
    third.kill()
    assert job.ended(first) == os.EX_UNAVAILABLE, job.story()
    assert "1 of the 2 nodes that --nnodes asks for are left, and no other has come" in job.output(first)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "variables", "told"),
    [
        (f"import elaswave{REFUSED}", {}, "processes: 4 restarts: 0"),
        (COUNTS, {"ELASWAVE_OWN_PROCESSES": "1"}, "processes: 4"),
    ],
    ids=["refused although it names elaswave", "asked for"],
)
def test_a_framework_that_is_not_elastic_keeps_its_processes_on_several_nodes(text, variables, told, job):
    job.environment |= variables
    agents = [start(job, text, "2") for _ in "ab"]
    assert [job.ended(agent) for agent in agents] == [0, 0], job.story()
    assert told in "".join(map(job.output, agents))


HANGS = f"""{GROUP}import time, torch
dist.barrier()
if dist.get_rank() == 1 and not os.path.exists("hung"):
    open("hung", "w").close()
    time.sleep(600)
dist.all_reduce(torch.ones(1))
"""


def test_a_script_that_stands_still_is_noticed_on_all_nodes_and_its_line_is_named(job: ToyJob):
    (job.folder / "script.py").write_text(HANGS)
    started = {"options": ["--rdzv-conf=hang_s=0.5,on_hang=replace"], "command": ["script.py"], "environment": FORKED}
    agents = [job.torchrun(1, "2", **started) for _ in range(2)]
    assert [job.ended(agent) for agent in agents] == [0, 0], job.story()
    shown = "".join(map(job.output, agents))
    assert "rank 0 is at script.py:8 in <module>, having begun 2 collectives" in shown
    assert "rank 1 is at script.py:7 in <module>, having begun 1 collective;" in shown
    assert shown.count("was ended: it hangs at script.py:7 in <module>; all processes began again on 2 nodes") == 2
    assert len(list(job.folder.glob("**/stacks/*.txt"))) == 2
