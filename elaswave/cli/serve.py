"""`elaswave serve`: serves a live job as a web page, as JSON, and as metrics for Prometheus."""

import time
from collections.abc import Sequence
from pathlib import Path

from elaswave.cli.arguments import Parser
from elaswave.errors import ConfigError, LaunchError
from elaswave.reports.live_server import LiveServer, RunPages
from elaswave.run.run_folder import find_run

DEFAULT_LISTEN = "127.0.0.1:8080"
TRY_AGAIN_S = 2.0


def run(argv: Sequence[str]) -> int:
    parser = Parser("serve", "Show a job as a web page, with metrics for Prometheus, until Ctrl-C.")
    parser.add_argument("run", nargs="?", default="latest", help="run folder, or its name in runs/ (default: latest)")
    parser.add_argument("--listen", default=DEFAULT_LISTEN, metavar="HOST:PORT", help=f"default {DEFAULT_LISTEN}")
    parser.add_argument("--patient", action="store_true", help="wait until the run has started and the port is free")
    arguments = parser.parse_args(argv)
    host, port = address_of(arguments.listen)
    folder = Path(arguments.run) if arguments.patient else find_run(arguments.run)
    with _open(RunPages(folder), (host, port), patient=arguments.patient) as server:
        shown = f"[{host}]" if ":" in host else host
        print(f"http://{shown}:{server.server_address[1]}/  (metrics at /metrics; Ctrl-C ends it)", flush=True)
        server.serve_forever()
    return 0


def address_of(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdigit() or int(port) > 65535:
        raise ConfigError("--listen", text, f"write it as HOST:PORT, such as {DEFAULT_LISTEN}")
    return host.strip("[]"), int(port)


def _open(pages: RunPages, address: tuple[str, int], *, patient: bool) -> LiveServer:
    """Open the server at an address. If that fails, keep trying if `patient`, or else raise ConfigError."""
    while True:
        try:
            return LiveServer(pages, address)
        except LaunchError as error:
            if not patient:
                remedy = f"{error}; choose another one, such as {address[0]}:0 for a free port"
                raise ConfigError("--listen", f"{address[0]}:{address[1]}", remedy) from None
        time.sleep(TRY_AGAIN_S)
