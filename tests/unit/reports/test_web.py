"""The page of a live job, and its metrics, as a browser and Prometheus get them."""

import json
import shutil
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from urllib.error import HTTPError

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.events import CONFIG, Kill, MadeUpRun, write_run

from elaswave.base.clock import Deadline
from elaswave.errors import LaunchError
from elaswave.launch.agent.output import MonitorProcess
from elaswave.launch.launch_settings import free_port
from elaswave.reports.live_server import LiveServer, RunPages

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")


def get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=20) as answer:
        return answer.read().decode()


@pytest.fixture
def page(tmp_path) -> Iterator[str]:
    folder = write_run(tmp_path / "quick", MadeUpRun(kills=[Kill(rank=2, step=8, replaced_at=12)]).events, CONFIG)
    with LiveServer(RunPages(folder), ("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join(20)


def test_numbers_and_metrics_tell_the_same(page):
    status = json.loads(get(f"{page}/status.json"))
    assert status["step"] == 20
    assert status["total_steps"] == 20
    assert status["finished"] is True
    assert len(status["ranks"]) == 4
    metrics = {
        sample.name: sample.value
        for family in text_string_to_metric_families(get(f"{page}/metrics"))
        for sample in family.samples
    }
    assert metrics["elaswave_steps_total"] == 20
    assert metrics["elaswave_members"] == 4
    assert metrics["elaswave_mttr_seconds_count"] == 1
    assert metrics["elaswave_mttr_seconds_sum"] == pytest.approx(status["mttrs_s"][0])
    assert metrics["elaswave_goodput_ratio"] == pytest.approx(status["goodput"])


@pytest.mark.parametrize(("step", "replaced_at"), [(8, 19), (8, 20), (19, 20), (20, None)])
def test_a_late_change_of_members_takes_no_metric_away(step, replaced_at, tmp_path):
    def names(name, kill):
        pages = RunPages(write_run(tmp_path / name, MadeUpRun(kills=[kill]).events, CONFIG))
        return {family.name for family in text_string_to_metric_families(pages.answer("/metrics")[1].decode())}

    early = names("early", Kill(rank=2, step=8, replaced_at=12))
    assert names("late", Kill(rank=2, step=step, replaced_at=replaced_at)) == early
    assert {"elaswave_tokens_per_second", "elaswave_steps_per_second"} <= early


def test_the_page_is_served_at_an_address_of_ipv6(tmp_path):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with LiveServer(RunPages(tmp_path), ("::1", 0)) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        with socket.create_connection(("::1", server.server_port), timeout=20) as connection:
            connection.sendall(b"GET /status.json HTTP/1.0\r\n\r\n")
            assert b" 200 " in connection.makefile("rb").readline()


def test_a_link_is_followed_to_the_next_run(tmp_path):
    window = RunPages(tmp_path / "latest")
    assert json.loads(window.answer("/status.json")[1])["step"] == 0
    for name, steps in (("first", 20), ("second", 12)):
        write_run(tmp_path / name, MadeUpRun(steps=steps).events, CONFIG)
        (tmp_path / "latest").unlink(missing_ok=True)
        (tmp_path / "latest").symlink_to(name)
        assert name in window.answer("/")[1].decode()
        assert json.loads(window.answer("/status.json")[1])["step"] == steps


def test_other_paths_are_not_there_and_a_used_port_is_named(page):
    with pytest.raises(HTTPError, match="404"):
        get(f"{page}/../config.json")
    port = int(page.rpartition(":")[2])
    with pytest.raises(LaunchError, match=f"127.0.0.1:{port}"):
        LiveServer(RunPages(Path("nowhere")), ("127.0.0.1", port))


@pytest.mark.skipif(CHROMIUM is None, reason="no chromium")
def test_a_browser_draws_ranks_curves_and_recoveries(page, tmp_path):
    words = [
        str(CHROMIUM),
        "--headless=new",
        "--no-sandbox",
        "--disable-gpu",
        f"--user-data-dir={tmp_path / 'profile'}",
    ]
    done = subprocess.run(
        [*words, "--virtual-time-budget=5000", "--dump-dom", page],
        capture_output=True,
        text=True,
        timeout=90,
        check=True,
    )
    for text in (
        "rank 2: done",
        "Tokens per second",
        "rank 2 failed (kill): recovered in 110 ms",
        'class="fault"',
        'class="loss"',
    ):
        assert text in done.stdout


def test_beside_an_agent_the_next_monitor_takes_the_port_when_the_first_is_gone(tmp_path):
    folders = [
        write_run(tmp_path / name, MadeUpRun(steps=steps).events, CONFIG) for name, steps in (("a", 3), ("b", 5))
    ]
    port, deadline = free_port(), Deadline(60)
    monitors = [MonitorProcess(f"127.0.0.1:{port}") for _ in folders]
    try:
        for monitor, folder, steps in zip(monitors, folders, (3, 5), strict=True):
            monitor.start(folder)
            while _step(port) != steps:
                assert not deadline.passed()
            if monitor is monitors[0]:
                monitors[1].start(folders[1])
                monitor.stop()
    finally:
        for monitor in monitors:
            monitor.stop()


def _step(port: int) -> int | None:
    try:
        return json.loads(get(f"http://127.0.0.1:{port}/status.json"))["step"]
    except OSError:
        return None


def test_without_the_package_for_metrics_the_rest_is_served(page, monkeypatch):
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    with pytest.raises(HTTPError) as refused:
        get(f"{page}/metrics")
    assert "pip install '.[viz]'" in refused.value.read().decode()
    assert json.loads(get(f"{page}/status.json"))["step"] == 20
    assert "Tokens per second" in get(f"{page}/live")


def test_the_server_starts_without_a_name_server(tmp_path, monkeypatch):
    monkeypatch.setattr("socket.getfqdn", {}.__getitem__)
    LiveServer(RunPages(tmp_path), ("127.0.0.1", 0)).server_close()
