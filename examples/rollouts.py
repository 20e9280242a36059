"""Reinforcement learning with a server that generates beside the training: a policy learns to answer 3 * digit + 1.

    python rollout_server.py &
    elaswave run --workers 4 rollouts.py

The loader asks for the next batches while the present step is trained, so answers come from slightly older weights; the
log has their age in steps. Kill a worker, the server, or both. Answers are drawn by chance, so no two runs are alike.
"""

import argparse
import json
import time
import urllib.request

import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew

parser = argparse.ArgumentParser()
parser.add_argument("--server", default="http://127.0.0.1:8000")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--age-max", type=int, default=4, help="older answers don't count")
args = parser.parse_args()


def post(path, request):
    """Send a request, and return the reply. A failed server has a minute to come back."""
    deadline = time.monotonic() + 60
    while True:
        try:
            with urllib.request.urlopen(args.server + path, json.dumps(request).encode(), timeout=10) as reply:
                return json.load(reply)
        except (OSError, ValueError) as error:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{args.server} has not answered for a minute: {error}") from None
            time.sleep(0.2)


def ask(prompts):
    """Return a batch: the prompts with eight answers for each. This runs in the loader's process."""
    reply = post("/generate", {"prompts": prompts, "count": 8})
    return {name: torch.tensor(value) for name, value in {"prompts": prompts, **reply}.items()}


def send_weights():
    with torch.no_grad():
        table = policy(torch.arange(10)).tolist()
    post("/weights", {"version": step.number, "log_probabilities": table})


torch.manual_seed(0)
policy = nn.Sequential(nn.Embedding(10, 32), nn.Linear(32, 10), nn.LogSoftmax(dim=-1))
optimizer = torch.optim.Adam(policy.parameters(), lr=1e-2)
# "fork", as a loader's process would otherwise run this whole file again
process = {"num_workers": 1, "prefetch_factor": 2, "multiprocessing_context": "fork"}
loader = DataLoader([*range(10)] * 2000, batch_size=4, shuffle=True, collate_fn=ask, **process)

with ew.join() as job:
    job.keep(policy, optimizer)
    for step in job.steps(loader, batches_per_step=4, steps=args.steps):
        job.on_main(send_weights)
        for batch in step:
            rollout = step.once(lambda batch=batch: batch)  # whoever computes this batch again gets these answers
            prompts, answers = rollout["prompts"], rollout["answers"]
            rewards = (answers == (3 * prompts[:, None] + 1) % 10).float()
            advantages = rewards - rewards.mean(dim=1, keepdim=True)
            ratios = (policy(prompts).gather(1, answers) - rollout["log_probabilities"]).exp()
            loss = -torch.min(ratios * advantages, ratios.clamp(0.8, 1.2) * advantages).mean()
            loss.backward()
            age = step.number - rollout["version"]
            step.weigh(age <= args.age_max)
            step.log(loss=loss, reward=rewards.mean(), age=age)
        optimizer.step()
        if job.is_main and step.number % 10 == 0:
            reward, age = (step.total(name) / len(step.batches) for name in ("reward", "age"))
            print(f"step {step.number}: reward {reward:.2f}, age of the answers {age:.1f} steps")
