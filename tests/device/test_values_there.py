"""The script's variables are captured without a wait for the device, and come back to it."""

from types import ModuleType

import pretend
import torch

from elaswave.base.device_copies import finish_reads
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.script.variables.capture.records import RankValues
from elaswave.script.variables.main_values import MainValues

DEVICE = torch.device("pretend", 0)


def new_script():
    script = ModuleType("script")
    script.total, script.average, script.constant = (torch.zeros(2, device=DEVICE) for _ in range(3))
    script.losses = []
    return script


def train(script):
    script.total += 1
    script.average.data += 2
    script.losses.append(script.total.sum())


def values_of(script):
    return script.total.tolist(), script.average.tolist(), [loss.item() for loss in script.losses]


def test_a_capture_waits_for_nothing_and_needs_few_reads():
    script = new_script()
    waits = pretend.counts().waits
    own = OwnValues(lambda: {"": script}, set)
    own.begin()
    held = RankValues()
    for step in range(30):
        train(script)
        capture = own.capture()
        assert pretend.counts().waits == waits
        if step % 2:
            assert 0 < len(capture.pending_reads()) <= 4
            finish_reads(capture.pending_reads())
            held.apply(capture.encode())
            own.commit(capture)
            waits = pretend.counts().waits
    assert "constant" not in held.paths
    replacement = new_script()
    total = replacement.total
    own = OwnValues(lambda: {"": replacement}, set)
    own.begin()
    assert own.restore(held, DEVICE) == []
    assert values_of(replacement) == values_of(script)
    assert replacement.total is total
    assert replacement.losses[0].device == DEVICE


def test_the_main_workers_tensors_pass_a_step_later_without_a_wait():
    scripts, lost = [new_script(), new_script()], set()
    main, other = (MainValues(lambda script=script: {"": script}, set, lost.update) for script in scripts)
    for _ in range(6):
        torch.accelerator.synchronize()  # as each step does once
        waits = pretend.counts().waits
        main.note_question(is_main=True)
        other.note_question(is_main=False)
        train(scripts[0])
        report, _ = main.report(), other.report()
        main.learn(report)
        other.learn(report)
        assert pretend.counts().waits == waits
    other.note_question(is_main=True)
    assert values_of(scripts[1]) == ([5, 5], [10, 10], [2, 4, 6, 8, 10])
    assert "total" in lost, "a value of one step earlier stops the job"
