"""Trains a mixture of experts, and saves what a script sees of it: python grouped_script.py FILE [SETTING ...]."""

import sys

import torch
from support.scripts.pretrained_script import make_model, make_samples

import elaswave as ew

SIZES = ["--training.steps=6", "--training.train_batch_size=8", "--training.micro_batch_size=2"]
TOKENS = {"input_ids": torch.arange(3, 17).view(2, 7)}


def train(path, *settings):
    net = make_model("qwen3_moe")
    net.model.layers[1].self_attn.o_proj.requires_grad_(False)
    attention = [weight for name, weight in net.named_parameters() if "attn" in name]
    others = [weight for name, weight in net.named_parameters() if "attn" not in name]
    with ew.join(ew.load_config(None, [*SIZES, *settings])) as job:
        model = job.pipeline(net, make_samples(40))
        model.load_state_dict(
            {name: 2 * weight for name, weight in model.state_dict().items() if "q_proj" in name}, False
        )
        # Unlike Adam's, a step of SGD shows the gradient's size.
        groups = [{"params": attention, "lr": 0.2}, {"params": others}]
        optimizer = job.shard(torch.optim.SGD(groups, lr=0.1, momentum=0.5), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                if attempt.step == 2:
                    model.collect()
                    early = model.state_dict()
        with torch.no_grad():
            outputs = {"handle's output": model(TOKENS), "own output": net(**TOKENS).logits}
        shapes = {name: tuple(weight.shape) for name, weight in model.named_parameters()}
        job.save(
            path, {"early": early, "handle": model.state_dict(), "own": net.state_dict(), "shapes": shapes, **outputs}
        )


if __name__ == "__main__":
    train(*sys.argv[1:])
