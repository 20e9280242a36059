"""A stand-in for the metadata services of AWS, Google Cloud and Azure, on loopback."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOKEN = "a-token"
OWN_NAME = "machine-1"


class Metadata(ThreadingHTTPServer):
    """Answers as all three do, and like them only to requests with the right headers."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.has_notice = False
        self.may_answer = threading.Event()  # clear it for Azure's slow start, or for AWS's token that doesn't arrive
        self.may_answer.set()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.may_answer.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        is_right = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
        self._answer(200 if is_right else 400, TOKEN)

    def do_GET(self) -> None:
        has_notice, path = self.server.has_notice, self.path.partition("?")[0]
        if path == "/latest/meta-data/spot/instance-action" and self.headers["X-aws-ec2-metadata-token"] == TOKEN:
            self._answer(200 if has_notice else 404, json.dumps({"action": "terminate"}) if has_notice else "Not Found")
        elif path == "/computeMetadata/v1/instance/preempted" and self.headers["Metadata-Flavor"] == "Google":
            self._answer(200, "TRUE" if has_notice else "FALSE")
        elif path == "/metadata/instance/compute/name" and self.headers["Metadata"] == "true":
            self._answer(200, OWN_NAME)
        elif path == "/metadata/scheduledevents" and self.headers["Metadata"] == "true":
            events = [("Freeze", OWN_NAME), ("Preempt", "machine-2"), *[("Preempt", OWN_NAME)] * has_notice]
            listed = [{"EventType": kind, "Resources": [name]} for kind, name in events]
            self._answer(200, json.dumps({"Events": listed}))
        else:
            self._answer(401, "")

    def _answer(self, status: int, text: str) -> None:
        self.server.may_answer.wait(60)
        with contextlib.suppress(ConnectionError):  # the client has given up
            self.send_response(status)
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Says nothing."""
