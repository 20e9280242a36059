"""A script is shown to only log a result, or the line is named that does more with it."""

import runpy
import sys
import textwrap

import pytest
import torch

from elaswave.script.uses.taint import first_escape

HEAD = """
import json, logging, math, os, types
import torch
from tqdm import tqdm
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
bar = tqdm(disable=True)
logger = logging.getLogger("script")
class Meter:
    def __init__(self):
        self.sum = 0
    def update(self, value):
        self.sum += value
def mean_of(tensor):
    all_reduce(tensor)
    return tensor / 2
def report(name, value=0):
    print(name, value)
def tune(value):
    optimizer.param_groups[0]["lr"] = value
@torch.no_grad()
def evaluate():
    return {name: gather().item() for name in "ab"}
def main(writer=None):
    running, history, meter, weight = 0.0, [], Meter(), 1.0
    for step in range(2):
        loss = model(torch.ones(1)).sum() * weight
        loss.backward()
"""
LOGGED = [
    "curves = {'loss': []}\ncurves['loss'].append(gather().item())",
    "print(f'{gather().mean().item():.2f}')",
    "loss = gather()\nlogger.info('%s', math.exp(float(loss)))",
    "running += gather().item() / 2\nif step:\n    bar.set_postfix(**{'loss': running})\n    running = 0.0",
    "history.append(gather().item())\nwith open(os.devnull, 'w') as file:\n    file.write(json.dumps(history))",
    "meter.update(gather().item())\nprint(meter.sum)",
    "if torch.isnan(gather()):\n    print('nan')",
    "report('loss', value=mean_of(loss.detach()))",
    "for name, value in evaluate().items():\n    report(name, value)",
    "value = gather()\nif writer:\n    writer.add_scalar('loss', value)",
    "try:\n    value = math.exp(gather())\nexcept OverflowError:\n    value = 0\nprint(value)",
]
STEERING = [
    "groups = [optimizer.param_groups[0]]\ngroups[0]['lr'] = gather()",
    "plateau.step(gather().item())",
    "plateau.step(evaluate()['a'])",
    "tune(math.exp(float(gather())))",
    "if gather() > 9:\n    break",
    "if gather() > 9:\n    return",
    "if gather() < 9:\n    optimizer.step()",
    "gather() < 9 and optimizer.step()",
    "[optimizer.step() for _ in range(int(gather()))]",
    "weight = gather()",
    "if gather() > 9:\n    weight = 2.0",
    "weight = gather()\nif step:\n    continue\nweight = 1.0",
    "try:\n    weight = gather()\n    int('x')\n    weight = 1.0\nexcept ValueError:\n    pass",
    "(weight := gather())",
    "model.scale = gather()",
    "for parameter in model.parameters():\n    parameter.grad *= gather()",
    "for group in optimizer.param_groups:\n    group.update(lr=gather())",
    "gradient = model.bias.grad\ngradient /= gather()",
    "model.bias.grad.div_(gather())",
    "torch.exp(gather()[None], out=model.bias.grad)",
    "all_reduce(model.bias.grad)",
    "bias = model.bias.detach()\nall_reduce(bias)",
    "print(mean_of(model.bias.data))",
    "total = loss.detach()\nmean_of(total)\nplateau.step(loss.item())",
    "other = history\nhistory.append(gather())\nplateau.step(other[-1])",
    "meter.update(gather())\nplateau.step(meter.sum)",
    "global best\nbest = gather()",
    "def rate():\n    return value\nvalue = gather()",
    "value = gather()\ntune(locals()['value'])",
    "print((lambda: gather())())",
    "match int(gather()):\n    case 1:\n        optimizer.step()",
]


def escapes_of(body, folder, **text_options) -> set[str]:
    found = set()

    def collective(*outputs):
        found.add(first_escape(sys._getframe(1), num_outputs=len(outputs), is_monitored=lambda _: True))
        return torch.ones(())

    script = folder / "train.py"
    script.write_text(f"{HEAD}{textwrap.indent(body, ' ' * 8)}\nmain()\n", **text_options)
    runpy.run_path(str(script), {"gather": collective, "all_reduce": collective})
    return found


@pytest.mark.parametrize("body", LOGGED)
def test_a_result_that_is_only_logged_does_not_escape(body, tmp_path):
    assert escapes_of(body, tmp_path) == {""}


@pytest.mark.parametrize("body", STEERING)
def test_every_other_use_is_an_escape(body, tmp_path):
    assert {escape.partition(":")[0] for escape in escapes_of(body, tmp_path)} == {"train.py"}


def test_the_line_of_the_use_is_named_also_in_a_file_from_windows(tmp_path):
    body = "print('größe', value := gather())\nplateau.step(value)"
    line = len(HEAD.splitlines()) + 2
    assert escapes_of(body, tmp_path, encoding="utf-8-sig", newline="\r\n") == {f"train.py:{line}"}
