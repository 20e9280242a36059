"""What torchrun's flags mean, as its own parser has read them."""

import faulthandler
import os
import runpy
import signal
import sys
from unittest import mock

import pytest
from torch.distributed import run
from torch.distributed.elastic.rendezvous import api
from torch.distributed.launcher import api as launcher

import elaswave_torchrun
from elaswave.config import Elasticity
from elaswave.errors import ConfigError
from elaswave.launch.agent import handler_factory, rendezvous, torchrun_flags
from elaswave.launch.agent.torchrun_flags import TorchrunFlags, longer_timeouts, meeting_of, wished_index
from elaswave.launch.worker import notices


class Chosen(Exception):
    """Ends torchrun when it creates its handler, with the backend, the parameters and the flags."""


@pytest.fixture
def torchrun(monkeypatch):
    """Runs torchrun's own code up to the choice of a handler, with our entry point loaded as in a new process."""

    def creator(backend):
        def create(params):
            raise Chosen(backend, params, torchrun_flags.of_running_torchrun())

        return create

    def start(line, main=run.main, **variables):
        creators = {backend: creator(backend) for backend in ("c10d", "static")}
        monkeypatch.setattr(api.rendezvous_handler_registry, "_registry", creators)
        monkeypatch.setattr(handler_factory, "create_handler", creator("elaswave"))
        monkeypatch.setattr(sys, "argv", ["torchrun", *line.split()])
        monkeypatch.setattr(run.torch.multiprocessing, "_set_thread_name", lambda _: None, raising=False)
        monkeypatch.setattr(faulthandler, "enable", lambda **_: None)  # pytest has its own
        with mock.patch.dict(os.environ, variables), pytest.raises(Chosen) as chosen:  # noqa: PT012
            creators["elaswave"] = elaswave_torchrun.get_handler()
            main()
        return chosen.value.args

    return start


def seeds(chosen):
    _, params, flags = chosen
    return meeting_of(params.endpoint, flags, params.min_nodes, params.max_nodes).seeds


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--nnodes 2 --master_addr algo-1 --master_port 7777 --node_rank 1", [("algo-1", 7777)]),
        ("--nnodes=1:4 --master-addr=[fd00::1]", [("fd00::1", 29500)]),
        ("--nnodes=2", [("127.0.0.1", 29500)]),
        ("--nnodes=2 --master-addr=a --rdzv-endpoint=b:1,c:2", [("b", 1), ("c", 2)]),
        ("--master-addr=a --master-port=7777", [("127.0.0.1", 0)]),
        ("--rdzv-endpoint=localhost:0", [("localhost", 0)]),
        ("--rdzv-endpoint=localhost:0 --nnodes=1:4", [("localhost", 0)]),
        ("--standalone --rdzv-endpoint=b:1", [("localhost", 0)]),
    ],
)
def test_where_nodes_meet(torchrun, line, expected):
    assert seeds(torchrun(f"--rdzv-backend=elaswave {line} train.py --master-addr=of-the-script")) == expected


@pytest.mark.parametrize(
    ("line", "flag"),
    [
        ("--nnodes=2 --master-port=0", "--master-port"),
        ("--nnodes=2 --rdzv-endpoint=a:0", "other nodes can't know"),
        ("--rdzv-endpoint=a:0,b:1", "other nodes can't know"),
    ],
)
def test_several_nodes_need_a_known_port(torchrun, line, flag):
    with pytest.raises(ConfigError, match=flag):
        seeds(torchrun(f"--rdzv-backend=elaswave {line} train.py"))


def test_variables_count_as_flags(torchrun):
    variables = {"PET_MASTER_ADDR": "a", "PET_MASTER_PORT": "7", "PET_NODE_RANK": "1", "PET_NNODES": "2"}
    chosen = torchrun("train.py", PET_RDZV_BACKEND="elaswave", **variables)
    assert seeds(chosen) == [("a", 7)]
    assert chosen[2].node_rank == 1


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
def test_flags_are_found_when_torchrun_runs_as_a_module(torchrun):
    def main():
        runpy.run_module("torch.distributed.run", run_name="__main__")

    assert seeds(torchrun("--rdzv-backend=elaswave --nnodes=2 --master-addr=a train.py", main)) == [("a", 29500)]


def test_a_program_that_calls_elastic_launch_has_no_flags(torchrun):
    config = launcher.LaunchConfig(min_nodes=1, max_nodes=1, nproc_per_node=1, run_id="x", rdzv_backend="elaswave")
    _, _, flags = torchrun("--master-addr=a anything", launcher.elastic_launch(config, "true"))
    assert flags == TorchrunFlags()


@pytest.mark.parametrize(
    ("line", "variables", "name"),
    [
        ("--standalone --rdzv-backend=elaswave train.py --rdzv-id=of-the-script", {}, "none"),
        ("--rdzv_backend elaswave --rdzv_id gpt --standalone -m train", {}, "gpt"),
        ("--standalone train.py", {"PET_RDZV_BACKEND": "elaswave", "PET_RDZV_ID": "gpt"}, "gpt"),
        ("--rdzv-backend=elaswave train.py", {"PET_STANDALONE": "1"}, "none"),
    ],
)
def test_standalone_keeps_our_backend_and_the_name_of_the_job(torchrun, line, variables, name):
    backend, params, _ = torchrun(line, **variables)
    assert backend == "elaswave"
    assert params.backend == "elaswave"
    assert params.run_id == name


@pytest.mark.parametrize(
    ("line", "variables"),
    [
        ("--standalone train.py", {}),
        ("--standalone train.py --rdzv-backend=elaswave", {}),
        ("--standalone --rdzv-backend=c10d train.py", {"PET_RDZV_BACKEND": "elaswave"}),
    ],
)
def test_a_torchrun_that_does_not_ask_for_us_is_left_alone(torchrun, line, variables, capsys):
    assert torchrun(line, **variables)[0] == "c10d"
    assert "elaswave:" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("-m elaswave.train --config configs/train/gpt_pipeline.toml", "gpt_pipeline"),
        ("-m elaswave.train --config=configs/train/gpt_pipeline.toml --run.name first", "first"),
        ("--standalone scripts/train.py --config other.toml", "train"),
        ("lora-training-2.py", "lora-training_2"),
        ("--rdzv-id=mine train.py", "mine"),
        ("--nnodes=1:2 --rdzv-endpoint=127.0.0.1:29400 train.py", "none"),
    ],
)
def test_a_single_node_without_an_id_names_its_run_folder_after_its_program(torchrun, line, name):
    _, params, flags = torchrun(f"--rdzv-backend=elaswave {line}")
    handler = rendezvous.ElasticRendezvous(params, Elasticity(), flags)
    assert handler._folder_of("20260101-000000").name == f"20260101-000000-{name}"


def test_a_launcher_that_overrides_the_variable_is_named(torchrun, capsys):
    def as_accelerate():
        run.run(run.parse_args(["--rdzv-backend=static", "--master-port=7", "train.py"]))

    assert torchrun("launch train.py", as_accelerate, PET_RDZV_BACKEND="elaswave")[0] == "static"
    assert "this job runs without elaswave" in capsys.readouterr().err


@pytest.mark.parametrize(("node_rank", "index"), [(0, 0), (2, 2), (3, 0), (-1, 0)])
def test_a_node_rank_counts_among_the_nodes_that_the_job_waits_for(node_rank, index):
    assert wished_index(TorchrunFlags(node_rank=node_rank), 3) == index


@pytest.mark.parametrize(
    ("flags", "settings", "expected"),
    [
        ({}, {}, {}),
        ({"rdzv_conf": "spares=1, join_timeout=3600"}, {}, {"wait_for_workers_s": 3600}),
        (
            {"rdzv_conf": "timeout=1800", "shutdown_timeout": 600},
            {},
            {"wait_for_workers_s": 1800, "leave_timeout_s": 600},
        ),
        ({"rdzv_conf": "timeout=1", "shutdown_timeout": 1}, {}, {}),
        ({"rdzv_conf": "timeout=1800"}, {"wait_for_workers_s": 200}, {}),
    ],
)
def test_timeouts_of_torchrun_give_more_time(flags, settings, expected):
    assert longer_timeouts(TorchrunFlags(**flags), Elasticity(**settings), {}) == expected


def test_a_signal_that_torchrun_is_to_pass_on_is_a_notice(monkeypatch):
    monkeypatch.setenv(notices.TORCH_SIGNALS, "SIGTERM,SIGQUIT, SIGUSR2,NOSUCH")
    assert {*notices.launcher_signals()} - {*notices.NOTICE_SIGNALS, signal.SIGHUP} == {signal.SIGUSR2}
