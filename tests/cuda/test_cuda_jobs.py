"""On torch's CUDA build, loops and frameworks survive a kill with the same bits, each worker on its own GPU."""

from functools import cache

import pytest
from support.cuda import varlen
from support.cuda.course import ACTIVATION_BYTES, KILL_AT, STEPS
from support.cuda.jobs import LATE_DRIVER, LIGHTNING, MARKS, TRANSFORMERS, TRL, in_window, run_job
from support.cuda.machine import HERE

pytestmark = MARKS
IMPORTS = {"trainer": TRANSFORMERS, "trl": TRL, "lightning": LIGHTNING, "fabric": LIGHTNING}
"""Accelerate's jobs import it themselves, as some tests are about standbys that wait at that import."""
SCRIPTS = {"loop": "own_loop_script.py", "pipeline": "pipeline_script.py", "deepspeed": "deepspeed_script.py"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("jobs")


@cache
def save_model(folder):
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "num_hidden_layers": 1}
    LlamaForCausalLM(LlamaConfig(vocab_size=32, **sizes)).bfloat16().save_pretrained(folder / "model")
    words = Tokenizer(models.WordLevel({str(number): number for number in range(32)}, "0"))
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="2").save_pretrained(folder / "model")


def train(folder, name, case, **options):
    kind = case.split()[0]
    script = HERE / SCRIPTS.get(kind, "frameworks_script.py")
    if kind in ("trainer", "trl"):
        save_model(folder)
    options.setdefault("imports", TRANSFORMERS if "llama" in case else IMPORTS.get(kind, ()))
    return run_job(folder / "-".join([name, *case.split()]), [script, *case.split()], **options)


@cache
def healthy(folder, case):
    run = train(folder, "healthy", case)
    assert run.gpus_used == [0, 1]
    assert run.commits[-1]["collectives"] == "nccl", run.output
    return run


@pytest.mark.parametrize(
    "case",
    [
        *("loop", "loop sharded", "loop sharded offload"),
        *("accelerate", "accelerate sharded", "lightning", "lightning sharded", "fabric", "fabric sharded"),
        *("trainer", "trainer lora map-by-rank", "trainer zero3", "trainer zero3 offload", "trainer zero3 lora"),
        *("trl zero2", "pipeline 1"),
    ],
    ids=lambda case: case.replace(" ", "-"),
)
def test_a_standby_has_its_data_and_takes_only_the_gpu_of_the_killed(case, folder):
    expected = healthy(folder, case)
    logs_data = case.split()[0] not in SCRIPTS
    run = train(folder, "killed", case, kill_at=KILL_AT, spares=1, AWAITS_DATA=str(logs_data))
    run.check_same_bits(expected)
    assert "has computed wrong" not in run.output, "the check of the new worker draws the same dropout masks"
    assert run.gpus_used == [0, 1, 1]
    assert run.workers_at_end == 2
    assert len(run.machine.log("nccl-forms")) == 4
    standby = run.machine.log("context")[-1].pid
    log = run.machine.log("data", "driver", "before-kill")
    events = [entry.event for entry in log if entry.pid == standby or entry.event == "before-kill"]
    if logs_data:
        assert [*dict.fromkeys(events)] == ["data", "before-kill", "driver"]
        assert {entry.number for entry in log if entry.pid == standby and entry.event == "driver"} == {1}


@pytest.mark.parametrize("mishap", ["2:chunk:1", "5:chunk:0", "8:before-vote:0"])
def test_lightning_logs_a_step_once_whose_snapshot_has_not_arrived(mishap, folder):
    case = "lightning sharded logs"
    expected = healthy(folder, case)
    run = train(folder, f"killed-{mishap[0]}", case, **in_window(folder, mishap))
    run.check_same_bits(expected)
    assert run.recomputed_steps == [int(mishap[0]) - 1]
    assert (run.folder / "logs/metrics.csv").read_text() == (expected.folder / "logs/metrics.csv").read_text()


@pytest.mark.parametrize("model", ["gpt", "llama", "chunks"])
def test_the_stages_of_a_pipeline_move_between_gpus(model, folder):
    """The Llama has packed documents, a tied embedding, and dropout by the GPU's generator."""
    option = f" {model}" * (model != "gpt")
    run = train(folder, "killed", f"pipeline 2{option}", kill_at=KILL_AT, spares=1)
    run.check_same_bits(healthy(folder, f"pipeline 1{option}"))
    assert run.gpus_used == [0, 1, 1]
    assert run.workers_at_end == 2


def test_packed_documents_reach_flash_attention_with_their_bounds_on_any_stage(folder):
    run = train(folder, "killed", "pipeline 2 llama varlen", kill_at=KILL_AT, spares=1)
    run.check_same_bits(healthy(folder, "pipeline 1 llama varlen"))
    assert varlen.TOLD in run.output
    assert run.losses == pytest.approx(healthy(folder, "pipeline 1 llama").losses, rel=0.01)


def test_a_standby_takes_its_position_in_two_stages_with_tensor_and_expert_parallelism(folder):
    """A group's communicator works beside the pipeline's, also from autograd's thread."""
    expected = train(folder, "healthy", "pipeline 1 groups", imports=TRANSFORMERS)
    options = {"workers": 4, "machine": {"gpus": 4}, "imports": TRANSFORMERS}
    run = train(folder, "killed", "pipeline 2 groups", kill_at=KILL_AT, spares=1, **options)
    run.check_same_bits(expected)
    assert {commit["collectives"] for commit in run.commits if commit["step"] in (KILL_AT - 1, STEPS)} == {"nccl"}
    assert run.gpus_used == [0, 1, 1, 2, 3]
    assert run.workers_at_end == 4


@pytest.mark.parametrize(("stages", "model"), [(2, "llama"), (1, "groups")])
def test_a_worker_dies_inside_the_reduction_that_runs_beside_the_last_pass(stages, model, folder, tmp_path):
    expected = train(folder, "unhidden", f"pipeline 1 {model}", imports=TRANSFORMERS)
    (tmp_path / "inside").touch()
    options = {"workers": 4, "machine": {"gpus": 4}, "imports": TRANSFORMERS, "EARLY_REDUCTION": str(tmp_path)}
    run = train(folder, "killed", f"pipeline {stages} {model} early", **options)
    run.check_same_bits(expected)
    assert "died: SIGKILL" in run.output
    assert int((tmp_path / "taken").read_text().split()[-2]) > KILL_AT


def test_fast_sums_that_are_added_within_the_products_have_the_losses_of_exact_ones(folder):
    settings = "--training.precision=bf16 --training.numerics={}"
    exact, fast = (train(folder, x, "pipeline 1", ELASWAVE_SETTINGS=settings.format(x)) for x in ("exact", "fast"))
    assert fast.losses == pytest.approx(exact.losses, rel=1e-2)
    difference = abs(fast.commits[0]["norm"] / exact.commits[0]["norm"] - 1)
    assert 1e-6 < difference < 1e-2, "more than float32's rounding, as its products are not rounded to 16 bits"


@pytest.mark.parametrize("kind", ["groups", "stages"])
def test_no_activation_passes_through_the_host_once_nccl_has_formed(kind, folder):
    """A step's snapshots, digests and numbers go there, but all of them together are smaller than an activation."""

    def bytes_to_host(collectives):
        run = run_job(folder / f"{kind}-{collectives}", [HERE / "activations_script.py", kind, collectives])
        assert run.commits[-1].get("collectives", "links") == collectives, run.output
        steps = [f"to-host-{step}" for step in range(KILL_AT, STEPS + 1)]
        entries = run.machine.log(*steps)
        assert len(entries) == 2 * len(steps)
        return [entry.number for entry in entries]

    assert max(bytes_to_host("nccl")) < ACTIVATION_BYTES / 4
    assert min(bytes_to_host("links")) >= ACTIVATION_BYTES


@pytest.mark.parametrize(("options", "tolerance"), [("1", 1e-5), ("2 bf16", 1e-2)], ids=["zero1", "zero2-bf16"])
def test_the_engine_of_deepspeed_has_the_same_losses_within_rounding(options, tolerance, folder):
    case = f"deepspeed {options}"
    expected = train(folder, "healthy", case)
    run = train(folder, "killed", case, kill_at=KILL_AT, spares=1, LOST_GPU="0", **LATE_DRIVER)
    assert run.losses == pytest.approx(expected.losses, abs=tolerance)
    assert expected.gpus_used == [0, 1]
    assert run.gpus_used == [0, 1, 1]
    assert run.workers_at_end == 2


@pytest.mark.parametrize("habit", ["driver-first", "driver-with-data", "pinned-data"])
def test_a_library_that_passes_torch_by_gets_no_gpu_of_a_survivor(habit, folder):
    run = train(folder, "killed", f"accelerate {habit}", kill_at=KILL_AT, spares=1, ELASWAVE_SPARE_DELAY_S="0")
    run.check_same_bits(healthy(folder, "accelerate"))
    assert run.gpus_used == [0, 1, 1]
    assert run.workers_at_end == 2
    assert run.output.count("standbys now wait at the framework's import") == (habit != "driver-first")


@pytest.mark.parametrize("case", ["loop", "accelerate"])
def test_a_replacement_finds_its_gpu_under_a_new_number(case, folder):
    run = train(folder, "renumbered", case, kill_at=KILL_AT, spares=1, LOST_GPU="0", **LATE_DRIVER)
    run.check_same_bits(healthy(folder, case))
    assert run.gpus_used == [0, 1, 1]


@pytest.mark.parametrize("case", ["loop", "accelerate"])
def test_the_rank_of_a_lost_gpu_stays_empty(case, folder):
    run = train(folder, "lost", case, kill_at=KILL_AT, spares=1, LOST_GPU="1", **LATE_DRIVER)
    run.check_same_bits(healthy(folder, case))
    assert run.gpus_used == [0, 1]
    assert "is not replaced any more, as the driver no longer finds its GPU 1" in run.output


def test_a_survivor_is_freed_that_stands_still_in_a_launch_with_pythons_lock(folder):
    run = train(folder, "killed", "loop sharded silent", machine={"queue_length": 4, "keeps_lock": True})
    run.check_same_bits(healthy(folder, "loop sharded"))
    log = run.machine.log("queue-full", "nccl-revoked", "nccl-aborted")
    assert [entry.event for entry in log[:3]] == ["queue-full", "nccl-revoked", "nccl-aborted"]


@pytest.mark.parametrize("case", ["loop noise", "loop sharded noise", "trainer noise", "trainer zero3 noise"])
def test_a_kernel_that_does_not_repeat_its_bits_costs_one_warning(case, folder):
    run = train(folder, "killed", case, kill_at=KILL_AT, spares=1)
    warning = "kernel is not deterministic" if case == "trainer noise" else "not bitwise reproducible"
    assert run.workers_at_end == 2, run.output
    assert run.output.count(warning) == 1, run.output


@pytest.mark.parametrize("case", ["loop carried", "loop sharded carried noise"])
def test_state_that_is_carried_between_batches_is_refused(case, folder):
    run = train(folder, "refused", case, status=1)
    assert "gets other inputs when the same batch is computed twice" in run.output
    assert "at own_loop_script.py:" in run.output
    assert {*run.losses} <= {1}


@pytest.mark.parametrize("case", ["loop", "loop sharded"])
def test_a_replacement_with_other_kernels_changes_no_bit(case, folder):
    run = train(folder, "killed", f"{case} other-kernel", kill_at=KILL_AT, spares=1)
    run.check_same_bits(healthy(folder, case))
    assert "than the older ones, first in aten.tanh" in run.output


def test_a_model_that_refuses_nan_survives_an_aborted_gather(folder):
    run = train(folder, "killed", "loop sharded strict")
    run.check_same_bits(healthy(folder, "loop sharded"))
    assert "has failed on the invalid values of an interrupted step" in run.output
    assert "Traceback" not in run.output
