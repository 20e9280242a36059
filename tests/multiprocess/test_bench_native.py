"""`elaswave bench native` records the real engines, and so must follow whatever changes in them."""

import json

import pytest

from elaswave.cli.main import main


def bench(capsys: pytest.CaptureFixture[str], words: str) -> dict:
    assert main(["bench", "native", "--json", *words.split()]) == 0
    return json.loads(capsys.readouterr().out.splitlines()[-1])


def figures(result: dict, contender: str) -> dict[str, float]:
    return {name: values["median"] for name, values in result["contenders"][contender].items()}


@pytest.mark.parametrize(("per_node", "remote_copies"), [(1, 2), pytest.param(4, 0, marks=pytest.mark.slow)])
def test_a_sharded_model_is_recorded_down_to_its_exchanges(per_node, remote_copies, capsys: pytest.CaptureFixture[str]):
    job = f"--model tiny --workers 4 --per-node {per_node} --pcie 1M"
    result = bench(capsys, f"{job} --recompute none --numerics exact")
    plain, exact = (figures(result, f"tiny on 4: {name}") for name in ("FSDP2", "exact"))
    blocks = 6 * (3 * 256 * 256 + 3 * 256 * 512 + 2 * 256)
    parameters = blocks + 2 * 768 * 256 + 256
    gathered = 2 * parameters + 2 * blocks  # the root stays gathered for backward
    assert plain["exchanged_gb"] * 1e9 == pytest.approx(gathered + 4 * parameters, rel=1e-3)
    shard = 12 * parameters / 4
    to_neighbours = remote_copies * shard
    assert exact["to_host_ms"] == pytest.approx((shard + to_neighbours) / 1e3, rel=0.01)
    assert exact["step_ms"] > exact["to_host_ms"], "the step waits for its snapshots"
    reduced = 8 * parameters if per_node == 1 else 2 * parameters * 3 / 4  # within a node, the receiver rounds
    assert exact["exchanged_gb"] * 1e9 == pytest.approx(gathered + reduced + to_neighbours, rel=1e-3)
    assert (plain["agreements"], exact["agreements"]) == (0, 5)
    assert exact["launches"] - plain["launches"] <= 400 + 200 * remote_copies
    assert exact["python_calls"] > plain["python_calls"] > plain["launches"]
    ratios = figures(result, "tiny on 4, times FSDP2: exact")
    assert result["ratios"]["tiny on 4: exact / FSDP2"] == ratios["whole price"] > 1
    assert any("Modelled" in note for note in result["notes"])


@pytest.mark.slow
def test_only_a_bitwise_job_pays_for_deterministic_attention_also_under_the_trainer(capsys: pytest.CaptureFixture[str]):
    result = bench(capsys, "--model tiny --workers 4 --trainer --deterministic-flops 1T --numerics exact fast")
    exact, fast = (figures(result, f"tiny on 4, Trainer, times FSDP2: {name}") for name in ("exact", "fast"))
    assert exact["whole price"] > 2 * exact["equal attention"]
    assert fast["whole price"] == fast["equal attention"]


@pytest.mark.slow
def test_the_snapshot_of_a_large_model_travels_behind_its_batches(capsys: pytest.CaptureFixture[str]):
    job = "--model 7B --batches 3 --batch-size 1 --sequence-length 4096 --recompute none --numerics exact"
    result = bench(capsys, job)
    assert [target["met"] for target in result["targets"]] == [True] * 3


@pytest.mark.slow
def test_a_whole_model_sends_half_as_much_again_as_ddp_if_its_sums_are_exact(capsys: pytest.CaptureFixture[str]):
    result = bench(capsys, "--model 1B --whole --batches 2")
    ddp, exact, fast = (figures(result, f"1B on 8: {name}")["exchanged_gb"] for name in ("DDP", "exact", "fast"))
    assert (exact, fast) == pytest.approx((1.5 * ddp, ddp), rel=0.01)


@pytest.mark.slow
def test_plain_fsdp2_plays_about_as_fast_as_it_is_published(capsys: pytest.CaptureFixture[str]):
    assert [*bench(capsys, "--published")["ratios"].values()] == pytest.approx([1, 1], abs=0.12)


@pytest.mark.slow
def test_an_agreement_is_measured_on_real_links(capsys: pytest.CaptureFixture[str]):
    assert min(figures(bench(capsys, "--measure-agreement"), "measured").values()) > 0
