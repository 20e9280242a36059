"""The checks of a GPU, without one; `equivalence/pipeline/test_devices.py` runs them on a pretended accelerator."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from elaswave.errors import BenchError


def test_what_fails_or_is_left_out_is_reported_and_the_rest_goes_on(bench: Callable[..., Any], monkeypatch: Any):
    def part(_: object, name: str, *__: str) -> dict[str, Any]:
        if name == "devices":
            return {"found": ["GPU"]}
        if name == "bits":
            raise BenchError("bits ended with 1:\nTraceback\nRuntimeError: out of order")
        return {"small": True, "found": {"to pinned memory, GB/s": 50.0}}

    monkeypatch.setattr("elaswave.lab.bench.accelerator.Checks._run_check", part)
    found = bench("accelerator", "--parts", "bits", "copies", "trainer", importlib=_Without())
    assert [(one["name"], one["met"]) for one in found["targets"]] == [("bits: ends well", False)]
    assert found["contenders"]["copies"]["to pinned memory, GB/s"]["median"] == 50
    device, nccl, bits, trainer = found["notes"]
    assert device == "device: 1 x GPU"
    assert nccl.startswith("left out: NCCL, which needs two GPUs")
    assert bits == "bits: ends well: no, RuntimeError: out of order"
    assert trainer.endswith("as transformers is not installed")


class _Without:
    util = SimpleNamespace(find_spec=lambda name: None)
