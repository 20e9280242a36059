"""A training program against the public surface of elaswave as it is today. It must keep working.

    python program.py             one process each; about half a minute
    python program.py --workers   then also two workers under torchrun, one of which is killed

It uses join, LayerSpec, a data set of its own, torch's data sets, shard, a schedule, callbacks, loggers, attempts,
checkpoints and resume, and checks what they promise: one line per promise, exit status 1 when one is broken.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

STEPS, HALF = 16, 8


def train(words, resume="", steps=STEPS, folder="", sequential=False, kill=False):
    """Train in this process; returns what loggers and callbacks were told."""
    import torch
    from torch import nn
    from torch.optim.lr_scheduler import StepLR
    from torch.utils.data import TensorDataset

    import elaswave as ew

    class Twins:  # a model of its own: layers by recipe, one weight shared, names, costs
        def layers(self):
            return [
                ew.LayerSpec(lambda: nn.Sequential(nn.Linear(8, 16), nn.Tanh()), name="first", cost=128.0),
                ew.LayerSpec(
                    lambda: nn.Linear(16, 16, bias=False), ties={"weight": "shared"}, name="middle", cost=256.0
                ),
                ew.LayerSpec(
                    lambda: nn.Linear(16, 16, bias=False), ties={"weight": "shared"}, name="again", cost=256.0
                ),
                ew.LayerSpec(lambda: nn.Linear(16, 4), name="last", cost=64.0),
            ]

        def loss_sum(self, output, targets):
            return nn.functional.cross_entropy(output, targets[:, 0], reduction="sum")

    class Numbers:  # data of its own
        def __len__(self):
            return 512

        def sample(self, index):
            x = torch.randint(0, 10, (8,), generator=torch.Generator().manual_seed(index))
            return torch.cat([x, x.sum().remainder(4)[None]])

        def inputs_and_targets(self, rows):
            return rows[:, :8].float(), rows[:, 8:]

        def identity(self):
            return "numbers-1"

        def work(self, index):
            return 1.0

    class Logger:
        def __init__(self):
            self.told, self.finished = {}, False

        def log(self, values, step=None):
            self.told.setdefault(step, {}).update(values)

        def finish(self):
            self.finished = True

    class Callbacks:
        def __init__(self):
            self.digests, self.checkpoints, self.recoveries = {}, [], 0

        def on_step_committed(self, event):
            self.digests[event["step"]] = event["digest"]
            if kill and event["step"] == HALF and os.environ.get("RANK") == "1" and not Path(folder, "killed").exists():
                Path(folder, "killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)

        def on_checkpoint(self, event):
            self.checkpoints.append((event["step"], event["path"]))

        def on_recovery(self, event):
            self.recoveries += 1

    logger, made, callbacks = Logger(), [], Callbacks()

    def second():  # as wandb.init: a function that makes a logger
        made.append(Logger())
        return made[-1]

    config = ew.load_config(
        None,
        [
            f"--training.steps={steps}",
            "--training.train_batch_size",
            "32",  # both ways to write an override
            "--training.micro_batch_size=8",
            "--training.seed=3",
            "--elasticity.min_workers=1",
            "--run.progress=false",
            f"--checkpoint.every_steps={HALF if folder else 0}",
            f"--checkpoint.folder={folder}",
            f"--checkpoint.resume={resume}",
            *words,
        ],
    )
    assert isinstance(config, ew.Config)
    assert config.training.steps == steps
    seen = []
    with ew.join(config, loggers=[logger, second], callbacks=[callbacks]) as job:
        assert isinstance(job, ew.Job)
        if sequential:  # torch's own: a Sequential, a TensorDataset, a loss
            torch.manual_seed(0)
            x = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
            data = TensorDataset(x, (x[:, 0] > 0).long())
            loss = partial(nn.functional.cross_entropy, reduction="sum")
            model = job.pipeline(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2)), data, loss=loss)
        else:
            model = job.pipeline(Twins(), Numbers())
        optimizer = job.shard(
            lambda groups: torch.optim.AdamW(groups, lr=1e-2), model, schedule=lambda own: StepLR(own, 5, gamma=0.5)
        )
        for attempt in job.attempts():
            assert isinstance(attempt, ew.Attempt)
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                attempt.log(twice=2.0 * attempt.step)
            seen.append((attempt.step, attempt.loss))
    return {
        "digests": callbacks.digests,
        "checkpoints": callbacks.checkpoints,
        "told": logger.told,
        "steps": seen,
        "finished": logger.finished,
        "made": len(made),
        "recoveries": callbacks.recoveries,
    }


def apart(**how):
    """The same in a process of its own, as a job is there once per process."""
    words = [sys.executable, __file__, "--inside", json.dumps(how)]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("ELASWAVE_")}
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=300)
    if done.returncode:
        raise SystemExit(f"BROKEN  {how}: ended with {done.returncode}\n{done.stdout[-1500:]}\n{done.stderr[-3000:]}")
    return json.loads(done.stdout.splitlines()[-1])


def under_torchrun(place):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    words = [
        str(Path(sys.executable).with_name("torchrun")),
        "--rdzv-backend=elaswave",
        f"--rdzv-endpoint=127.0.0.1:{port}",
        "--nproc-per-node=2",
        "--max-restarts=10",
        __file__,
        "--inside",
        json.dumps({"kill": True, "folder": str(place / "wounded")}),
    ]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("ELASWAVE_")} | {"OMP_NUM_THREADS": "1"}
    (place / "wounded").mkdir()
    done = subprocess.run(words, env=environment, cwd=place, capture_output=True, text=True, timeout=300)
    found = [json.loads(line) for line in done.stdout.splitlines() if line.startswith('{"digests"')]
    return done, found


def main():
    failed = 0

    def promise(text, holds, more=""):
        nonlocal failed
        failed += not holds
        print(f"{'holds ' if holds else 'BROKEN'}  {text}{'' if holds else f': {more}'}", flush=True)

    import elaswave as ew

    try:
        ew.load_config(None, ["--training.step=3"])
        promise("a wrong key is refused", False, "accepted")
    except ew.ElasWaveError as error:
        promise(
            "a wrong key is refused, as ElasWaveError and ValueError, with its name",
            isinstance(error, ValueError) and "training.step" in str(error),
            error,
        )
    promise("PeerLost is an ElasWaveError", issubclass(ew.PeerLost, ew.ElasWaveError))
    with tempfile.TemporaryDirectory(prefix="program-") as name:
        place = Path(name)
        whole = apart(folder=str(place / "whole"))
        last = str(STEPS)
        promise(
            f"{STEPS} steps are offered once each",
            [s for s, _ in whole["steps"]] == list(range(1, STEPS + 1)),
            whole["steps"],
        )
        promise("the loss falls", whole["steps"][-1][1] < whole["steps"][0][1], whole["steps"])
        promise(
            "loggers get loss, lr and what attempt.log says",
            {"loss", "lr", "twice"} <= set(whole["told"].get("9", ())),
            whole["told"].get("9"),
        )
        promise(
            "the schedule halves the rate every 5 steps",
            abs(whole["told"]["6"]["lr"] - 5e-3) < 1e-9 and abs(whole["told"]["5"]["lr"] - 1e-2) < 1e-9,
            [whole["told"]["5"], whole["told"]["6"]],
        )
        promise("a function may make the logger, and finish() is called", whole["made"] == 1 and whole["finished"])
        promise(
            "callbacks hear of commits and checkpoints",
            len(whole["digests"]) == STEPS and [s for s, _ in whole["checkpoints"]] == [HALF, STEPS],
            whole["checkpoints"],
        )
        half = whole["checkpoints"][0][1]
        resumed = apart(resume=half)
        promise(
            "a checkpoint is gone on from, after its step", resumed["steps"][0][0] == HALF + 1, resumed["steps"][:1]
        )
        promise(
            "... and ends with the same bits",
            resumed["digests"][last] == whole["digests"][last],
            (resumed["digests"][last], whole["digests"][last]),
        )
        plain = apart(sequential=True, steps=HALF)
        promise("an nn.Sequential with a TensorDataset and a loss trains", len(plain["steps"]) == HALF, plain["steps"])
        if "--workers" in sys.argv:
            done, found = under_torchrun(place)
            found = [one for one in found if one["steps"]]  # others came when all was done
            promise(
                "two workers under torchrun survive a kill of one",
                done.returncode == 0 and bool(found),
                f"{done.returncode}\n{done.stderr[-2000:]}",
            )
            promise(
                "... with the same bits",
                bool(found) and all(one["digests"].get(last) == whole["digests"][last] for one in found),
                [one["digests"].get(last) for one in found],
            )
    print(f"{failed} broken" if failed else "all promises hold")
    return int(bool(failed))


if __name__ == "__main__":
    if "--inside" in sys.argv:
        print(json.dumps(train([], **json.loads(sys.argv[sys.argv.index("--inside") + 1]))), flush=True)
    else:
        sys.exit(main())
