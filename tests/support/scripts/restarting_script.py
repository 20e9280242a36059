"""A script for torchrun that resumes only with `--resume`, and has the habits that its other arguments name.

`--kills`: moments such as `step-12-1`, at which a rank is killed once: before that step, or with `save`, while rank 0
writes its checkpoint of that step. With `node`, the rank's agent is killed, once the file `go` exists. `start1` is like
`step`, but after the first restart.
"""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch._dynamo  # optimizers import it: here the fork server does so, once for all starts
import torch.distributed as dist
from safetensors.torch import save_file

parser = argparse.ArgumentParser()
parser.add_argument("--resume", type=int)
parser.add_argument("--kills", nargs="*", default=[])
parser.add_argument("--habits", nargs="*", default=[])
arguments = parser.parse_args()
habits = arguments.habits
STEPS = 20
SAVE_EVERY = 5


def is_due(moment: str) -> bool:
    if moment not in arguments.kills or Path(moment).exists():
        return False
    Path(moment).touch()
    return True


def wait_until(condition) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_being_stopped() -> bool:
    events = "".join(path.read_text() for path in Path(os.environ["ELASWAVE_RUN_FOLDER"]).glob("events/node-*"))
    return events.count('"script_stopped"') > int(os.environ["TORCHELASTIC_RESTART_COUNT"])


class SavedStep(int):
    """Is pickled when `torch.save` has opened its file."""

    def __reduce__(self):
        for victim, pid in enumerate(pids):
            if is_due(f"save-{self}-{victim}"):
                os.kill(pid, signal.SIGKILL)
                wait_until(is_being_stopped)
        return int, (int(self),)


def save(step: int) -> None:
    if "dcp" in habits:
        dcp.save(dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=f"saved/{step}")
    elif rank == 0:
        torch.save([SavedStep(step), model.state_dict(), optimizer.state_dict()], "last.pt")


def save_best(step: int) -> None:
    """As a script does that saves no checkpoint."""
    save_file({"step": torch.tensor(step)}, f"best-{rank}.safetensors")
    Path(f"best-{rank}.txt").write_text(str(step))


def load(step: int) -> None:
    if "dcp" in habits:
        state = dict(zip("mo", get_state_dict(model, optimizer), strict=True))
        dcp.load(state, checkpoint_id=f"saved/{step}")
        set_state_dict(model, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
        return
    saved_step, weights, state = torch.load("last.pt", weights_only=False)
    assert saved_step == step
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)


def train(step: int) -> None:
    dist.barrier()  # all have done the step before
    if is_due(f"step-{step}-{rank}") or is_due(f"start{os.environ['TORCHELASTIC_RESTART_COUNT']}-{step}-{rank}"):
        os.kill(os.getpid(), signal.SIGKILL)
    if is_due(f"node-{step}-{rank}"):
        wait_until(Path("go").exists)
        os.kill(os.getppid(), signal.SIGKILL)
        signal.pause()
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(step))
    (model(x) - x.sin()).square().mean().backward()
    dist.barrier()
    optimizer.step()
    optimizer.zero_grad()


dist.init_process_group("gloo")
rank = dist.get_rank()
if "waits-for-second" in habits:
    wait_until(lambda: dist.get_world_size() > 1 or Path("go").exists())
pids = [0] * dist.get_world_size()
dist.all_gather_object(pids, os.getpid())
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
if "dcp" in habits:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.fsdp import fully_shard

    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
if "saves-at-sigterm" in habits and os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    signal.signal(signal.SIGTERM, lambda *_: Path("last.pt").write_text("saved at SIGTERM"))
done = arguments.resume or 0
if done:
    load(done)
if "saves-first" in habits:
    save(done)
for step in range(done + 1, STEPS + 1):
    try:
        train(step)
    except RuntimeError:
        if "saves-at-sigterm" in habits and os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
            Path("last.pt").write_text("saved after an error")
        raise
    if step % SAVE_EVERY == 0:
        (save_best if "saves-best" in habits else save)(step)
dist.barrier()
dist.destroy_process_group()
