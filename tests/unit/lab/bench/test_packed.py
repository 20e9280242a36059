"""The contenders of `bench packed` train the same model on the same packed samples."""

from contextlib import closing
from itertools import islice

import pytest

from elaswave.lab.bench.workloads import packed_llama


def test_the_three_trainings_have_the_same_losses(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    llama = packed_llama.PackedLlama(tokens=256, document=40, width=16, vocabulary=20_000, compile=False)
    assert (llama.sample(0)["position_ids"] == 0).sum() > 2
    losses = []
    for train in (packed_llama.in_transformers, packed_llama.in_tuned_loop, packed_llama.in_pipeline):
        with closing(train(llama)) as steps:
            losses.append([*islice(steps, 1, 4)])
    assert losses[1] == pytest.approx(losses[0], rel=1e-6) == losses[2]
