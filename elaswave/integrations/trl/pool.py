"""All generation servers of a script, in the place of TRL's client for one.

Each worker asks for its own batches. Between two optimizer steps all workers have the same weights, so any of them can
bring a server up to date. Nobody is told that a server comes or goes: each worker finds that out.

The servers are divided among the workers; if there are more servers than workers, several share a batch. The main
worker sends the weights before a step or an evaluation generates, to one server after another. If a server restarts
within a step, the worker that needs it sends them. After a failure:

- If a server dies, refuses connections, or answers 408, 429 or 5xx, the next one answers at once. A server with a
  failed rank of vLLM answers with an error, too. Any other status, as for too long a prompt, is the script's error, as
  with TRL.
- If its `/health` is silent, the next one answers after about 12 s, and later steps don't wait for it.
- If it is healthy but doesn't answer, the next one answers after three quarters of `elasticity.collective_timeout_s`,
  450 s by default. It is left out until it restarts. If no server is left, the step waits that long, and fails.
- A server that comes back or starts late gets the weights before its first answer. So do all when a job resumes.
- If a worker dies, another one generates for its batch, or reads its kept answers.
- If a worker dies between two broadcasts of the weights, the next one sends all weights again. If it dies within a
  broadcast, vLLM waits for ever. After 30 s that server is left out, until the user restarts it.
- If a server dies while it gets weights, the sender continues with the next one. If the sender's GPU still waits after
  10 s, the sender ends itself.

The tests use a stand-in that speaks the HTTP protocol of `vllm serve`, with a socket in place of NCCL. It can't show
how long sending the weights takes, or whether `finish_weight_update` ends a broken update in every release of vLLM.
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import cycle, pairwise
from typing import Any
from urllib.parse import urlsplit

from elaswave.base.clock import Deadline
from elaswave.base.log import log, worker_log
from elaswave.communicator.torch_group import RUNTIME_CONNECT
from elaswave.errors import ConfigError, DeadlineExceeded
from elaswave.integrations.interface import outside_servers
from elaswave.integrations.interface.launched import role
from elaswave.integrations.trl import calls
from elaswave.integrations.trl.calls import ServerLost
from elaswave.integrations.trl.server import Client, Server, Weights, WrongWeights
from elaswave.job import Job
from elaswave.run import event_fields
from elaswave.script.assigned import assigned

Question = Callable[[Client], Any]
ASSUMED_INFO = {"model_config": {"logprobs_mode": "processed_logprobs", "return_sampling_mask": True}}
"""The servers' settings that a process in the write sandbox assumes, as it can't ask for them."""


def urls_in(text: str) -> list[str]:
    """Return the URLs that `vllm_server_base_url` names, separated by commas. Raises ConfigError for a bad one."""
    urls = list(dict.fromkeys(part.strip().rstrip("/") for part in text.split(",")))
    for url in urls:
        try:
            parts = urlsplit(url)
            is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ConfigError("vllm_server_base_url", text, f"{url!r} is no URL; write http://a:8000,http://b:8000")
    return urls


def _connect_as_servers_do() -> None:
    """Keep NCCL's default for connecting at first use, as the servers do; warn if this job has set another value.

    A process reads that setting once, and peers that differ in it hang as they connect.
    """
    if os.environ.setdefault(RUNTIME_CONNECT, "1") != "1":
        log.warning(f"this job has {RUNTIME_CONNECT}={os.environ[RUNTIME_CONNECT]}: start `vllm serve` with the same")


class ServerPool:
    """A stand-in for TRL's client, which sends each request to any server that has the present weights.

    A process in the write sandbox repeats code that others have run, with untrained weights. It asks nothing and sends
    nothing: each of its completions is `end_token` alone.

    Args:
        group_port: the port for sending weights to the first server; the others get the following ports. With 0, any
            free port is used.
        start_timeout_s: how long to wait for a first server outside of a training.
        weights: the weights that the servers are to generate with; None if only `get_server_info` is called.
    """

    def __init__(
        self, base_url: str, group_port: int, start_timeout_s: float, weights: Weights | None = None, end_token: int = 0
    ) -> None:
        """Create a `Server` for each comma-separated URL in `base_url`, without connecting to any yet."""
        self._servers = [
            Server(url, group_port and group_port + number) for number, url in enumerate(urls_in(base_url))
        ]
        _connect_as_servers_do()
        self._start_timeout_s = start_timeout_s
        self._weights = weights
        self._end_token = end_token
        self._job: Job | None = None
        self._offered_weights_name = ""  # the name of the weights that some worker has last sent to all usable servers
        self._update_lock = threading.Lock()  # a script's `rollout_func` may ask from several threads
        self._has_reported_wait = False

    def serving(self, job: Job) -> AbstractContextManager[None]:
        """Let the job keep the answers for its batches in this context, and tell it of waits and failed servers."""
        if self._job is None:
            for server in self._servers:
                server.loss = None  # a server that is still down is then reported again, as an event of the job
        return assigned(self, _job=job)

    # -- what TRL asks -----------------------------------------------------------------------------------------

    def generate(self, prompts: Sequence[Any], features: Sequence[Any] | None = None, **options: Any) -> dict[str, Any]:
        """Generate completions for `prompts` on the pool's vLLM servers, with the interface of TRL's client."""

        def question(part: slice, client: Any) -> Any:
            return client.generate(prompts[part], features and features[part], **options)

        return self._generate_completions(prompts, question, options.get("n", 1))

    def chat(self, messages: Sequence[Any], **options: Any) -> dict[str, Any]:
        return self._generate_completions(
            messages, lambda part, client: client.chat(messages[part], **options), options.get("n", 1)
        )

    def image_features(self, images: list[Any], **options: Any) -> list[Any]:
        if role.is_sandboxed:
            return [None] * len(images)
        return self._ask_servers([lambda client: client.image_features(images, **options)], None)[0]

    def get_server_info(self) -> dict[str, Any]:
        return ASSUMED_INFO if role.is_sandboxed else self._ask_servers([Client.get_server_info], None)[0]

    def _generate_completions(
        self, prompts: Sequence[Any], question: Callable[[slice, Any], Any], count: int
    ) -> dict[str, Any]:
        """Return `count` completions for each prompt; `question` asks a client for those of a slice of the prompts.

        Where there are more servers than workers, the prompts are split among several servers. Within a batch the job
        keeps the answer, for whoever computes that batch again.
        """
        if role.is_sandboxed:
            return _placeholder_completions(prompts, count, self._end_token)

        def ask() -> dict[str, Any]:
            """Split the prompts among this worker's servers, and join their answers."""
            assert self._weights is not None
            parts = max(1, min(len(prompts), len(self._assigned_servers())))
            ends = [len(prompts) * number // parts for number in range(parts + 1)]
            questions = [partial(question, slice(start, stop)) for start, stop in pairwise(ends)]
            return _join_answers(self._ask_servers(questions, self._weights.name()))

        if self._job is not None and (once := outside_servers.once(self._job)).is_in_batch:
            return once.get(ask)
        return ask()

    # -- weights -----------------------------------------------------------------------------------------------

    def update_weights(self) -> tuple[str, dict[str, str]]:
        """Send the present weights to all servers, once. Return their name, and each failed server's error by URL."""
        assert self._weights is not None
        if role.is_sandboxed:
            return "", {}
        name = self._weights.name()
        if name != self._offered_weights_name:
            for server in filter(Server.is_usable, self._servers):
                if self._update_server(server, name):
                    self._mark_back(server)
            self._offered_weights_name = name
            self._end_wait()
        return name, {server.url: str(server.loss) for server in self._servers if server.loss is not None}

    def update_weights_for_all(self, job: Job) -> None:
        """Let the main worker send the weights, as it stays connected. All workers call this, outside of a batch."""
        name, losses = job.on_main(self.update_weights) or ("", {})
        if role.is_sandboxed:
            return
        self._offered_weights_name = name
        for server in self._servers:
            if server.loss is None and server.url in losses:
                server.mark_lost(ServerLost(losses[server.url]))

    def _update_server(self, server: Server, name: str) -> bool:
        """Send the weights to a server unless it has them, and return whether that succeeded."""
        assert self._weights is not None
        try:
            with self._update_lock:
                server.update_weights(self._weights, name, self._patience_s, self._report_wait)
        except ServerLost as loss:
            self._mark_lost(server, loss)
            return False
        return True

    # -- finding a server --------------------------------------------------------------------------------------

    def _assigned_servers(self) -> list[Server]:
        """Return this worker's share of the usable servers; each worker has at least one, if there is any."""
        usable = list(filter(Server.is_usable, self._servers))
        return usable if self._job is None else outside_servers.deal_out(self._job, usable)

    def _ask_servers(self, questions: Sequence[Question], weights_name: str | None) -> list[Any]:
        """Return an answer to each question, asking another server when one fails, or waiting for one to come back.

        A server first gets the weights named `weights_name` if it has others; with None, any weights do. Raises
        DeadlineExceeded if no server answers in time.
        """
        answers = dict[int, Any]()
        deadline: Deadline | None = None
        has_waited = False
        while numbers := [number for number in range(len(questions)) if number not in answers]:
            if deadline is not None and deadline.passed():
                raise DeadlineExceeded(self._describe_outage(deadline.timeout_s))
            servers = self._assigned_servers()
            asked = [
                (number, server, server.ask(questions[number], weights_name, self._patience_s))
                for number, server in zip(numbers, cycle(servers))
            ]
            for number, server, call in asked:
                try:
                    answers[number] = call.result(self._report_wait)
                    self._mark_back(server)
                except WrongWeights:
                    self._update_server(server, str(weights_name))
                except ServerLost as loss:
                    self._mark_lost(server, loss)
            deadline = deadline or Deadline(self._start_timeout_s if self._job is None else self._patience_s)
            if not servers:
                if not has_waited:
                    urls = " or ".join(server.url for server in self._servers)
                    self._announce("awaited", "", f"no generation server is left; waits for {urls}")
                has_waited = True
                self._report_wait()
                time.sleep(calls.POLL_S)
        self._end_wait()
        return [answers[number] for number in range(len(questions))]

    def _describe_outage(self, waited_s: float) -> str:
        """Return the error message for a wait in which no server has answered, with each server's reason."""
        reasons = "; ".join(f"{server.url}: {server.loss or 'it keeps other weights'}" for server in self._servers)
        setting = "vllm_server_timeout" if self._job is None else "elasticity.collective_timeout_s"
        return f"no generation server has answered for {waited_s:g} s ({reasons}); start one, or raise {setting}"

    # -- what the job is told ----------------------------------------------------------------------------------

    @property
    def _patience_s(self) -> float:
        return outside_servers.longest_wait_s(self._job)

    def _report_wait(self) -> None:
        """Tell the node that this worker doesn't hang."""
        if self._job is not None and threading.current_thread() is threading.main_thread():
            outside_servers.note_waiting(self._job, True)
            self._has_reported_wait = True

    def _end_wait(self) -> None:
        """Tell the node that this worker has stopped waiting for a server, if it was told of the wait."""
        if self._job is not None and self._has_reported_wait and threading.current_thread() is threading.main_thread():
            self._has_reported_wait = False
            outside_servers.note_waiting(self._job, False)

    def _mark_lost(self, server: Server, loss: ServerLost) -> None:
        if server.loss is None:
            self._announce("lost", server.url, f"generation server {server.url} has failed: {loss}")
        server.mark_lost(loss)

    def _mark_back(self, server: Server) -> None:
        if server.loss is not None:
            server.loss = None
            self._announce("back", server.url, f"generation server {server.url} is back")

    def _announce(self, what: str, url: str, message: str) -> None:
        """Report that a server is "lost", "back" or "awaited": as a job's event, or without a job as a warning."""
        if self._job is not None:
            step = self._job.step + 1
            outside_servers.recorder(self._job).emit(
                event_fields.Server, step=step, what=what, url=url, message=message
            )
        elif role.is_main():
            worker_log.warning(message)


def _join_answers(answers: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Join the answers for the parts of the prompts into one; each entry is a list, or None."""
    first = answers[0]
    return {key: first[key] and [item for answer in answers for item in answer[key]] for key in first}


def _placeholder_completions(prompts: Sequence[Any], count: int, end_token: int) -> dict[str, Any]:
    """Return a server's answer with `count` completions of only `end_token` for each prompt, without asking a server.

    A process in the write sandbox gets this, as it must send no request.
    """
    are_tokens = all(isinstance(prompt, list) and isinstance(prompt[0], int) for prompt in prompts)
    completions = range(len(prompts) * count)
    return {
        "prompt_ids": [list(prompt) if are_tokens else [end_token] for prompt in prompts],
        "completion_ids": [[end_token] for _ in completions],
        "logprobs": [[[0.0]] for _ in completions],
        "logprob_token_ids": [[[end_token]] for _ in completions],
        "sampling_mask": [[[end_token]] for _ in completions],
    }
