"""Stand-ins for vLLM's servers, as processes that tests kill, stop and start again."""

import json
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

PROGRAM = str(Path(__file__).with_name("vllm_server.py"))
COMPLETIONS = "/v1/completions"


class StandInServer:
    """It keeps its port while it is dead, so that no other test gets it; connections are refused then."""

    def __init__(self, log: Path, mode: str = "random"):
        self.log = log
        self._mode = mode
        self._holder = self._bound(0)
        self.port = self._holder.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        log.touch()
        self.start()

    @staticmethod
    def _bound(port: int) -> socket.socket:
        bound = socket.socket()
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        bound.bind(("127.0.0.1", port))
        return bound

    def start(self) -> None:
        with self._bound(self.port) as listener:
            listener.listen(64)
            words = [sys.executable, "-IS", PROGRAM, str(listener.fileno()), str(self.log), self._mode]
            self.process = subprocess.Popen(words, pass_fds=[listener.fileno()])

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()

    def post(self, path: str, request: object) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(self.url + path, json.dumps(request).encode(), timeout=30).close()

    def fail(self, path: str, fault: object) -> None:
        """See `vllm_server.strike`."""
        self.post("/fault", {path: fault})

    def lines(self) -> list[dict]:
        lines = map(json.loads, self.log.read_text().split("\n")[:-1])  # the last one may be unfinished
        return [line for line in lines if line["port"] == self.port]

    def count(self, path: str) -> int:
        return sum(line.get("path") == path for line in self.lines())

    def answers(self) -> list[dict]:
        """Each has `prompt`, `answer`, and the digest of the `weights`."""
        return [line for line in self.lines() if "prompt" in line]

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.kill()
        self._holder.close()
