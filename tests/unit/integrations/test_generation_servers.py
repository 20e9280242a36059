"""Generation servers die, hang, fail and come back: a worker gets its answers, and never from other weights."""

import fcntl
import os
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
import requests
import support.fake_vllm  # noqa: F401
import torch
from support.frameworks.generation_servers import COMPLETIONS, StandInServer
from support.lazy import Lazy, needs

import elaswave as ew
from elaswave.communicator import torch_group
from elaswave.errors import ConfigError, DeadlineExceeded
from elaswave.integrations.trl import calls
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE

pytestmark = needs("dev", "trl")
pools, vllm = Lazy("elaswave.integrations.trl.pool"), Lazy("vllm")
SERVER = "elaswave.integrations.trl.server"
PROMPTS = [[1, 2], [3, 4], [5, 6]]


@pytest.fixture(autouse=True)
def brisk(monkeypatch):
    monkeypatch.setattr(f"{SERVER}.RETURN_POLL_S", 0.01)
    monkeypatch.setattr(calls, "POLL_S", 0.01)
    monkeypatch.setattr(calls, "PROBE_EVERY_S", 0.05)
    assert vllm.LLM


@pytest.fixture
def two(tmp_path):
    with StandInServer(tmp_path / "log") as first, StandInServer(tmp_path / "log") as second:
        yield first, second


@pytest.fixture
def only(tmp_path):
    with StandInServer(tmp_path / "log") as server:
        yield server


class Worker:
    """A pool in a job of one process; all workers of a test begin with the same weights."""

    def __init__(self, *servers, start_timeout_s=60.0):
        torch.manual_seed(0)
        self.model = torch.nn.Linear(2, 2)
        self.events = []
        self.weights = Lazy(SERVER).Weights(self.model, torch.device("cpu"), self._send)
        self.pool = pools.ServerPool(",".join(server.url for server in servers), 0, start_timeout_s, self.weights)

    def _send(self, client):
        client.update_model_params(self.model)

    def on_server(self, event):
        self.events.append(event["message"])

    @contextmanager
    def in_job(self, *settings):
        with ew.join(ew.load_config(None, list(settings)), callbacks=[self]) as job, self.pool.serving(job):
            yield job

    def learn(self):
        self.model.weight.data += 1
        self.model.bias.data += 1

    def ask(self, prompts=PROMPTS):
        answer = self.pool.generate(prompts=prompts, n=2, max_tokens=4)
        assert answer["prompt_ids"] == prompts
        assert len(answer["completion_ids"]) == len(answer["logprobs"]) == 2 * len(prompts)
        return answer["completion_ids"]


@pytest.fixture
def worker_of():
    with ExitStack() as stack:

        def make(*servers, settings=()):
            worker = Worker(*servers)
            worker.job = stack.enter_context(worker.in_job(*settings))
            return worker

        yield make


def ask_until(worker, is_so):
    """A lost server is looked for beside the training."""
    for _ in range(2000):
        worker.ask()
        if is_so():
            return
    pytest.fail(f"it has not come to that: {worker.events}")


def last_weights(server):
    return server.answers()[-1]["weights"]


def test_prompts_are_cut_for_more_servers_than_workers_and_weights_are_sent_once(two, worker_of):
    worker = worker_of(*two)
    for step in (1, 2):
        worker.pool.update_weights()
        completions = worker.ask()
        worker.ask()
        assert [server.count("/update_weights") for server in two] == [step, step]
        worker.learn()
    assert [server.count("/init_weight_transfer_engine") for server in two] == [1, 1]
    assert [len(server.answers()) for server in two] == [4, 8]
    assert completions == [
        tokens for line in (two[0].answers()[2], *two[1].answers()[4:6]) for tokens in line["answer"]
    ]
    assert len({line["weights"] for server in two for line in server.answers()}) == 2
    assert worker.events == []


@pytest.mark.parametrize(
    ("path", "fault", "why"),
    [
        (None, None, "it is gone"),
        (COMPLETIONS, "die", "it is gone"),
        ("/update_weights", "die", "it is gone"),
        (COMPLETIONS, 503, "503: "),
        pytest.param("/start_weight_update", 500, "500: ", marks=pytest.mark.slow),
    ],
)
def test_the_next_server_answers_for_a_lost_one_which_gets_the_newest_weights_when_it_is_back(
    two, worker_of, path, fault, why
):
    lost, other = two
    worker = worker_of(*two)
    worker.ask()
    worker.learn()
    if path is None:
        lost.kill()
    else:
        lost.fail(path, fault)
    worker.ask()
    assert worker.events[0].startswith(f"generation server {lost.url} has failed: {why}")
    assert len(other.answers()) == 2 + 3
    worker.learn()
    lost.restart()
    ask_until(worker, lambda: len(lost.answers()) > 1 and len(other.answers()) > 2 + 3)
    assert worker.events[1:] == [f"generation server {lost.url} is back"]
    assert last_weights(lost) == last_weights(other) != lost.answers()[0]["weights"]


def test_a_server_that_hangs_is_waited_for_once(two, worker_of, monkeypatch):
    stopped, other = two
    worker = worker_of(*two)
    worker.ask()
    stopped.process.send_signal(signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(calls, "HANG_S", 0.5)
        worker.ask()
    assert f"generation server {stopped.url} has failed: it hangs" in worker.events
    monkeypatch.setattr(calls, "HANG_S", 3600)  # the test would not survive another wait
    worker.learn()
    assert stopped.url in worker.pool.update_weights()[1]
    worker.ask()
    stopped.process.send_signal(signal.SIGCONT)
    ask_until(worker, lambda: f"generation server {stopped.url} is back" in worker.events)
    assert last_weights(stopped) == last_weights(other)


def test_a_server_that_is_healthy_and_never_answers_is_left_out_until_its_restart(two, worker_of, monkeypatch):
    stuck, _ = two
    worker = worker_of(*two)
    worker.ask()
    stuck.fail(COMPLETIONS, "stick")
    limits_s = iter([0.2])  # for the first call, which is that of this server
    monkeypatch.setattr(pools.ServerPool, "_patience_s", property(lambda _: next(limits_s, 60.0)))
    worker.ask()
    assert worker.events == [
        f"generation server {stuck.url} has failed: it is healthy, but has not answered within 0.2 s"
    ]
    looks = stuck.count("/weight_info")
    ask_until(worker, lambda: stuck.count("/weight_info") > looks + 3)
    assert len(worker.events) == 1
    stuck.restart()
    ask_until(worker, lambda: len(stuck.answers()) > 1)


def test_a_refused_request_is_an_error_of_the_script(two, worker_of):
    worker = worker_of(*two)
    two[0].fail(COMPLETIONS, 400)
    with pytest.raises(RuntimeError, match=f"{two[0].url} refuses a request: 400, .*as the test wants"):
        worker.ask()
    assert worker.events == []


def test_weights_that_a_healthy_server_refuses_are_an_error_of_the_script(only, worker_of):
    only.fail("/start_weight_update", 400)
    with pytest.raises(RuntimeError, match=f"{only.url} refuses a request: 400"):
        worker_of(only).ask()


def test_a_server_without_names_for_weights_is_refused(only, worker_of):
    only.fail("/weight_info", 404)
    with pytest.raises(ConfigError, match=f"{only.url}.*has no /weight_info"):
        worker_of(only).ask()


@pytest.mark.parametrize("path", ["/weight_info", COMPLETIONS, "/start_weight_update"])
def test_no_answer_of_a_server_that_is_restarted_unnoticed_counts(only, worker_of, path):
    worker = worker_of(only)
    worker.ask()
    trained = last_weights(only)
    if path == "/start_weight_update":
        only.post("/update_weight_version", {"new_version": "of another training"})
    only.fail(path, ["restart"])
    completions = worker.ask()
    assert last_weights(only) == trained
    assert completions == [tokens for line in only.answers()[-3:] for tokens in line["answer"]]


def test_without_a_server_the_worker_waits_and_tells_its_node(only, worker_of, monkeypatch):
    worker = worker_of(only)
    worker.ask()
    only.kill()
    waits = []

    def loads(step):
        waits.append(step)
        if len(worker.events) == 2 and only.process.poll() is not None:
            only.start()

    monkeypatch.setattr(worker.job.member.liveness, "note_loading", loads)
    worker.ask()
    assert waits
    assert worker.events[1:] == [
        f"no generation server is left; waits for {only.url}",
        f"generation server {only.url} is back",
    ]


def test_the_wait_for_a_server_ends_and_names_it(only, worker_of):
    only.kill()
    with pytest.raises(DeadlineExceeded, match=rf"for 0.1 s \({only.url}: it is gone\).*vllm_server_timeout"):
        Worker(only, start_timeout_s=0.1).pool.get_server_info()
    times = ["--elasticity.collective_timeout_s=0.4", "--elasticity.suspicion_s=0.2", "--elasticity.heartbeat_s=0.1"]
    with pytest.raises(DeadlineExceeded, match=rf"for 0.3 s \({only.url}: .*collective_timeout_s"):
        worker_of(only, settings=times).ask()


def test_an_update_that_a_lost_worker_has_begun_is_ended_and_sent_again(only):
    lost, successor = Worker(only), Worker(only)
    lost.ask()
    whole = last_weights(only)
    lost.learn()

    def send_half(client):
        with client.weight_update():
            client.update_named_param("weight", lost.model.weight.data)
            client._finish_weight_update = sys.exit

    with pytest.raises(SystemExit):
        lost.pool._servers[0].update_weights(replace(lost.weights, send=send_half), "new", 60, lambda: None)
    successor.ask()  # with the weights whose name the server has had before
    assert last_weights(only) == whole
    assert only.count("/init_weight_transfer_engine") == 2


def test_a_server_whose_sender_dies_in_a_broadcast_is_left_out_until_its_restart(two, worker_of, monkeypatch):
    stuck, _ = two
    survivor = worker_of(*two)
    survivor.ask()
    with socket.create_server(("127.0.0.1", 0)) as sender:
        address = {"master_address": "127.0.0.1", "master_port": sender.getsockname()[1]}
        requests.post(f"{stuck.url}/init_weight_transfer_engine", json={"init_info": address}, timeout=60)
        sender.accept()[0].close()
    update = {"update_info": {"names": ["weight"], "dtype_names": ["float32"], "shapes": [[2, 2]]}}
    with pytest.raises(requests.Timeout):
        requests.post(f"{stuck.url}/update_weights", json=update, timeout=1)
    monkeypatch.setattr(f"{SERVER}.WEIGHT_INFO_S", 2.0)
    survivor.ask()
    assert survivor.events == [f"generation server {stuck.url} has failed: {Lazy(SERVER).AWAITS_WEIGHTS}"]
    stuck.restart()
    ask_until(survivor, lambda: len(survivor.events) > 1)


def test_all_workers_keep_the_setting_of_nccl_that_servers_have(only, monkeypatch, capsys):
    monkeypatch.setattr(os, "environ", {})
    Worker(only)
    assert torch_group.NCCL_SETTINGS | os.environ == torch_group.NCCL_SETTINGS | {"NCCL_RUNTIME_CONNECT": "1"}
    os.environ["NCCL_RUNTIME_CONNECT"] = "0"  # as after an earlier training of the script
    Worker(only)
    assert capsys.readouterr().err.count("NCCL_RUNTIME_CONNECT=0: start `vllm serve` with the same") == 1


def test_of_workers_that_need_a_server_one_sends_and_the_first_sender_connects_anew(only, tmp_path, monkeypatch):
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    main, *others = (Worker(only) for _ in range(4))
    main.ask()
    only.restart()
    with ThreadPoolExecutor() as threads:
        list(threads.map(Worker.ask, others))
    assert only.count("/update_weights") == 2
    main.learn()
    main.ask()
    assert only.count("/start_weight_update") == 3
    assert only.count("/init_weight_transfer_engine") == 3


def test_the_lock_of_a_frozen_worker_is_passed(only, tmp_path, monkeypatch):
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    worker = Worker(only)
    worker.ask()
    worker.learn()
    monkeypatch.setattr(f"{SERVER}.FROZEN_S", 0.1)
    with next((tmp_path / "servers").iterdir()).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        worker.ask()
    assert only.count("/update_weights") == 2


def test_a_worker_whose_device_waits_for_a_dead_server_ends(only, monkeypatch):
    released = threading.Event()

    def send(client):
        only.kill()
        released.wait()

    def end(url):
        raise SystemExit(url)

    worker = Worker(only)
    server = Lazy(SERVER).Server(only.url, 0)
    monkeypatch.setattr(f"{SERVER}._end_worker", end)
    monkeypatch.setattr(f"{SERVER}.UNBLOCKED_S", 0.1)
    with pytest.raises(SystemExit, match=only.url):
        server.update_weights(
            replace(worker.weights, device=SimpleNamespace(type="xpu"), send=send), "new", 60, lambda: None
        )
    released.set()


def test_a_new_run_sends_even_the_same_weights(only, tmp_path, monkeypatch):
    for name in ("first", "first-training-2", "second"):
        (tmp_path / name).mkdir()
        monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path / name))
        Worker(only).ask()
    assert only.count("/update_weights") == 2


def test_a_sandboxed_process_asks_nothing_and_sends_nothing(only, monkeypatch):
    monkeypatch.setattr("elaswave.launch.write_sandbox.is_sandboxed", lambda: True)
    worker = Worker(only)
    worker.pool.update_weights()
    assert worker.pool.get_server_info()["model_config"]
    assert worker.ask() == 6 * [[0]]
    assert worker.pool.chat([[{"role": "user", "content": "a"}]], n=2)["completion_ids"] == [[0], [0]]
    assert worker.pool.image_features([None]) == [None]
    assert only.lines() == []


@pytest.mark.parametrize("text", ["a:8000", "http://a:8000,", "http://a:port", "ftp://a", "http://:80"])
def test_what_is_no_list_of_urls_is_refused(text):
    assert pools.urls_in("http://a:8000/, https://b,http://a:8000") == ["http://a:8000", "https://b"]
    with pytest.raises(ConfigError, match="is no URL"):
        pools.urls_in(text)
