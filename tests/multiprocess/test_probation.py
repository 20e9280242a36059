"""A script that fails in its first two steps runs once more as under torchrun; later, or after a resume, it doesn't."""

import signal

import pytest
from support.combinations import slow
from support.launch_job import ToyJob

from elaswave.launch.agent.early_failures import suspicious_failure
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.launch.restarts.agent.restart_coordinator import AGAIN, NOT_AGAIN
from elaswave.launch.worker.exit_report import ExitReport

SCRIPT = """
import os, torch
from accelerate import Accelerator
is_elastic = Accelerator.__module__.startswith("elas")
accelerator = Accelerator(cpu=True)
step = 0
if {condition}:
    {failure}
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
if not is_elastic:
    names = {names} & os.environ.keys()
    print("stock:", accelerator.num_processes, sorted(names), torch.are_deterministic_algorithms_enabled())
for step, x in enumerate(loader, 1):
    if {condition}:
        {failure}
    accelerator.backward(model(x).sum())
    optimizer.step()
accelerator.end_training()
"""
OUR_VARIABLES = {"CUBLAS_WORKSPACE_CONFIG", "FLASH_ATTENTION_DETERMINISTIC", "GLIBC_TUNABLES"}
RAISE = "raise KeyError('unforeseen')"
REFUSED = "torch.distributed.all_gather_object([None] * 2, object())"
STOCK = "stock: 2 [] False"


@pytest.fixture(autouse=True)
def _the_user_has_set_no_variable(monkeypatch):
    """A script rightly keeps those that its launcher inherits."""
    monkeypatch.delenv("FLASH_ATTENTION_DETERMINISTIC", raising=False)


def run(job, condition, failure=RAISE, options=(), **variables):
    script = SCRIPT.format(condition=condition, failure=failure, names=OUR_VARIABLES)
    (job.folder / "script.py").write_text(script)
    environment = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_HAS_SET_WORKSPACE": "1", **variables}
    agent = job.torchrun(2, options=options, command=["script.py"], environment=environment)
    return job.ended(agent, timeout_s=200), job.output(agent)


@pytest.mark.slow
@pytest.mark.draw(2, always=["1-os.abort()-options2-SIGABRT"])
@pytest.mark.parametrize(
    ("step", "failure", "options", "error"),
    [
        (2, RAISE, [], "KeyError: 'unforeseen'"),
        (0, RAISE, ["--max-restarts=0"], "KeyError: 'unforeseen'"),
        (1, "os.abort()", [], "SIGABRT"),
        (1, "accelerator.backward(model(x).sum()); optimizer.step(); raise SystemExit(3)", [], "exit code 3"),
        (1, "os._exit(3)", [], "exit code 3"),
    ],
)
def test_what_fails_only_with_elaswave_runs_without_it(step, failure, options, error, job: ToyJob):
    status, shown = run(job, f"is_elastic and step == {step}", failure, options)
    assert status == 0, shown
    assert shown.count(AGAIN) == 1, shown
    assert shown.count(STOCK) == 2, shown
    (kept,) = {path.resolve() for path in job.folder.rglob("first-error.txt")}
    assert error in kept.read_text()


def catching_refusal(handler):
    code = f"try: {REFUSED}\nexcept Exception: {handler}"
    return f"exec({code!r})"


@pytest.mark.slow
@pytest.mark.parametrize(("step", "chosen_status"), [(1, 1), (0, 0)])
def test_a_script_that_catches_a_refusal_falls_back_and_is_told_why(step, chosen_status, job: ToyJob):
    status, shown = run(job, f"step == {step}", catching_refusal(f"raise SystemExit({chosen_status})"))
    assert status == 0, shown
    assert shown.count("stock: 2") == 2, shown
    (line,) = [line for line in shown.splitlines() if AGAIN in line]
    assert "gather" in line


@pytest.mark.slow
@pytest.mark.parametrize(("handler", "told"), [("raise SystemExit(1)", "step 3 is saved"), ("pass", "has caught")])
def test_a_refusal_that_is_caught_later_is_named_and_fails_the_job(handler, told, job: ToyJob):
    status, shown = run(job, "step == 4", catching_refusal(handler))
    assert status, shown
    assert told in shown, shown
    assert "gather" in shown, shown
    assert AGAIN not in shown, shown


CATCHES_THE_END = """
import torch
from accelerate import Accelerator
accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
has_log = accelerator.is_main_process
for x in loader:
    accelerator.backward(model(x).sum())
    optimizer.step()
if has_log:
    raise __import__("sys").modules["elaswave.errors"].ConfigError("this", "call", "is not elastic")
caught = 0
while caught < 3:
    try:
        accelerator.wait_for_everyone()
        accelerator.is_main_process
    except Exception:
        caught += 1
print("has caught all")
"""


@pytest.mark.slow
def test_a_worker_that_catches_the_end_of_its_job_waits_for_no_successor(job: ToyJob):
    (job.folder / "script.py").write_text(CATCHES_THE_END)
    agent = job.torchrun(2, command=["script.py"], environment={"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"})
    status, shown = job.ended(agent, timeout_s=120), job.output(agent)
    assert status, shown
    assert "step 4 is saved" in shown, shown
    assert "has caught all" in shown, shown


FAILS_ONCE_THEN_REFUSES = (
    "sys = __import__('sys'); "
    "is_first = os.environ['ELASWAVE_LOCAL_RANK'] == '1' and os.environ['TORCHELASTIC_RESTART_COUNT'] == '0'; "
    "is_first and {}['unforeseen']; "
    "os.environ['ELASWAVE_LOCAL_RANK'] == '0' and __import__('signal').pause(); "
    "raise sys.modules['elaswave.errors'].ConfigError('this', 'call', 'is not elastic')"
)


@pytest.mark.slow
def test_errors_before_a_fallback_do_not_fail_the_script_that_finishes(job: ToyJob):
    status, shown = run(job, "is_elastic", FAILS_ONCE_THEN_REFUSES, ELASWAVE_SPARES="0")
    assert status == 0, shown
    assert "unforeseen" in shown, shown
    assert shown.count(AGAIN) == 1, shown
    assert shown.count("stock: 2") == 2, shown


@pytest.mark.slow
def test_an_error_of_the_script_is_tried_once_more_and_shown_once(job: ToyJob):
    status, shown = run(job, "step == 1", f"is_elastic or accelerator.wait_for_everyone(); {RAISE}")
    assert status == 1, shown
    assert shown.count(STOCK) == 2, shown
    assert shown.count("Traceback") == 1, shown
    assert "error: KeyError: 'unforeseen'" in shown


@pytest.mark.parametrize(("step", "variables"), [(3, {}), slow(1, {"ELASWAVE_FALLBACK": "0"})])
def test_no_fallback_comes_later_or_against_the_operator(step, variables, job: ToyJob):
    status, shown = run(job, f"step == {step}", **variables)
    assert status == 1, shown
    assert AGAIN not in shown, shown
    assert "unforeseen" in shown, shown


@pytest.mark.parametrize("text", [slow(REFUSED), "torch.distributed.init_process_group"])
def test_an_operator_can_forbid_the_other_fallbacks(text, job: ToyJob):
    status, shown = run(job, "True", f"{text}; __import__('signal').pause()", ELASWAVE_FALLBACK="0")
    assert status == 1, shown
    assert NOT_AGAIN in shown, shown


@pytest.mark.parametrize(
    ("exit_code", "status", "resume", "falls_back"),
    [
        (1, {}, "", True),
        (1, {"has_resumed": False}, "auto", True),
        (1, {"has_resumed": True}, "auto", False),
        (1, {}, "auto", False),
        (1, {"step": 500}, "", False),
        (-signal.SIGSEGV, None, "", True),
        (-signal.SIGSEGV, None, "auto", False),
        (-signal.SIGKILL, None, "", False),
        (2, None, "", True),
        (2, None, "auto", False),
        (EXIT_FENCED, None, "", False),
    ],
)
def test_only_errors_and_crashes_of_a_new_run_count(exit_code, status, resume, falls_back):
    report = None if status is None else ExitReport(error="KeyError", **status)
    assert (suspicious_failure(exit_code, report, resume) is not None) == falls_back
