"""The generation server of rollouts.py: it draws answers from the newest policy that it was sent.

    python rollout_server.py --port 8000

Kill it and start it again during the training: it then answers by chance until the next weights arrive.
"""

import argparse
import json
import math
import random
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

parser = argparse.ArgumentParser()
parser.add_argument("--port", type=int, default=8000)
args = parser.parse_args()

DIGITS = 10
policy = {"version": 0, "log_probabilities": [[-math.log(DIGITS)] * DIGITS] * DIGITS}


def generate(prompts, count):
    newest = policy  # new weights may arrive meanwhile
    rows = [newest["log_probabilities"][prompt] for prompt in prompts]
    answers = [random.choices(range(DIGITS), [*map(math.exp, row)], k=count) for row in rows]
    drawn_with = [[row[answer] for answer in group] for row, group in zip(rows, answers, strict=True)]
    return {"version": newest["version"], "answers": answers, "log_probabilities": drawn_with}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        global policy
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/weights":
            policy = request
        reply = generate(**request) if self.path == "/generate" else {}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_):
        pass


server = ThreadingHTTPServer(("127.0.0.1", args.port), Handler)
print(f"listens at http://127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
