"""Stands in for `vllm serve`: the part of its HTTP protocol that TRL and elaswave use. It has no model.

    vllm_server.py DESCRIPTOR LOG MODE

DESCRIPTOR is a bound socket. Each request is a line in LOG, with a digest of the weights that the server really has.
By MODE, answers are `random`; `noted`, the last ones that LOG has for these weights and this prompt; or `fixed`, the
same for a prompt whatever the weights. `POST /fault` with {PATH: FAULT} lets requests for a path go wrong.
"""

import hashlib
import json
import math
import os
import random
import signal
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WORDS = 16  # token 0 ends a completion
ELEMENT_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}
descriptor, log_path, mode = int(sys.argv[1]), sys.argv[2], sys.argv[3]


class Refusal(Exception):
    pass


class Engine:
    def __init__(self):
        self.name = "default"
        self.weights = {}
        self.link = None
        self.is_updating = False
        self.awaits_weights = False

    @property
    def digest(self):
        return hashlib.sha256(repr(sorted(self.weights.items())).encode()).hexdigest()[:16]


engine = Engine()
faults = {}


def note(**fields):
    with open(log_path, "a") as log:
        log.write(json.dumps({"port": listener.getsockname()[1], "weights": engine.digest, **fields}) + "\n")


def completions_for(prompt, count, length_max):
    if mode == "noted":
        with open(log_path) as log:
            lines = [json.loads(line) for line in log]
        answers = [line["answer"] for line in lines if (line["weights"], line.get("prompt")) == (engine.digest, prompt)]
        if not answers:
            raise Refusal(f"no answer is noted for the weights {engine.digest} and the prompt {prompt}")
        return answers[-1]
    draws = random.Random(repr(prompt) if mode == "fixed" else None)
    lengths = [draws.randint(1, length_max + 2) for _ in range(count)]
    return [[*(draws.randrange(1, WORDS) for _ in range(length)), 0][:length_max] for length in lengths]


def complete(request):
    choices = []
    for prompt in request["prompt"]:
        answer = completions_for(prompt, request["n"], request["max_tokens"])
        note(prompt=prompt, answer=answer)
        for tokens in answer:
            logprobs = {"tokens": [f"token_id:{token}" for token in tokens], "top_logprobs": [None] * len(tokens)}
            logprobs["token_logprobs"] = [-math.log(WORDS)] * len(tokens)
            choices.append({"prompt_token_ids": prompt, "token_ids": tokens, "logprobs": logprobs})
    return {"choices": choices}


def connect(request):
    address = request["init_info"]["master_address"], request["init_info"]["master_port"]
    for _ in range(2000):
        try:
            engine.link = socket.create_connection(address).makefile("rb")
            return
        except ConnectionRefusedError:
            time.sleep(0.005)
    raise Refusal("no trainer listens")


def start_update(_):
    if engine.is_updating or engine.link is None:
        raise Refusal("a weight update is active already, or no trainer is connected")
    engine.is_updating = True


def update(request):
    info, link = request["update_info"], engine.link
    for name, kind, shape in zip(info["names"], info["dtype_names"], info["shapes"], strict=True):
        size = ELEMENT_BYTES[kind] * math.prod(shape)
        if len(data := link.read(size)) < size:
            engine.awaits_weights = True  # NCCL reports no dead peer, and vLLM has no timeout
            note(path="awaits weights")
            threading.Event().wait()
        engine.weights[name] = hashlib.sha256(data).hexdigest()


def finish_update(_):
    if not engine.is_updating:
        raise Refusal("no weight update is active")
    engine.is_updating = False


MODEL_CONFIG = {"logprobs_mode": "processed_logprobs", "return_sampling_mask": False}
ROUTES = {
    "/health": lambda _: {},
    "/v1/models": lambda _: {"data": [{"id": "tiny"}]},
    "/get_world_size": lambda _: {"world_size": 1},
    "/server_info": lambda _: {"vllm_config": {"weight_transfer_config": {}, "model_config": MODEL_CONFIG}},
    "/weight_info": lambda _: {"weight_version": engine.name},
    "/update_weight_version": lambda request: setattr(engine, "name", request["new_version"]),
    "/init_weight_transfer_engine": connect,
    "/start_weight_update": start_update,
    "/update_weights": update,
    "/finish_weight_update": finish_update,
    "/reset_prefix_cache": lambda _: {"success": True},
    "/v1/completions": complete,
    "/fault": faults.update,
}


def strike(path):
    """A fault is a status, `die`, `stick`, `restart` or None; a list has those of the next requests."""
    global engine
    fault = faults.get(path)
    if isinstance(fault, list):
        fault = fault.pop(0) if fault else None
    if fault == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "stick" or (engine.awaits_weights and path not in ("/health", "/fault")):
        threading.Event().wait()
    elif fault == "restart":
        engine = Engine()
    return fault if isinstance(fault, int) else None


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0]
        request = json.loads(self.rfile.read(int(self.headers.get("Content-Length") or 0)) or b"{}")
        note(path=path)
        try:
            status = strike(path) or 200
            answer = (ROUTES[path](request) or {}) if status == 200 else {"error": "as the test wants"}
        except Refusal as refusal:
            status, answer = 400, {"error": str(refusal)}
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    do_POST = do_GET

    def log_message(self, *_):
        pass


listener = socket.socket(fileno=descriptor)
server = ThreadingHTTPServer(listener.getsockname(), Handler, bind_and_activate=False)
server.socket = listener
server.handle_error = lambda *_: None  # a client has gone
server.serve_forever()
