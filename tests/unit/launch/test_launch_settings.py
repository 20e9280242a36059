"""What an agent is told: endpoints and settings, and clear words when they are wrong."""

import json
from pathlib import Path

import pytest

from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.launch.launch_settings import (
    DEFAULT_PORT,
    ELASTICITY_VARIABLE,
    SPARES_VARIABLE,
    elasticity_of,
    free_port,
    seeds_of,
    variables_for_workers,
    with_launcher_settings,
)


@pytest.mark.parametrize(
    ("endpoint", "seeds"),
    [
        ("a:1", [("a", 1)]),
        ("a:1, b:2,", [("a", 1), ("b", 2)]),
        ("a", [("a", DEFAULT_PORT)]),
        ("[::1]:29500", [("::1", 29500)]),
        ("[fe80::1]", [("fe80::1", DEFAULT_PORT)]),
    ],
)
def test_endpoints(endpoint: str, seeds: list[tuple[str, int]]):
    assert seeds_of(endpoint, max_nodes=4) == seeds


def test_one_node_needs_no_endpoint():
    assert seeds_of("", max_nodes=1) == [("127.0.0.1", 0)]


@pytest.mark.parametrize("endpoint", ["", "a:", ":1", "a:b", "a:70000", "a:0"])
def test_wrong_endpoints_are_named(endpoint: str):
    with pytest.raises(ConfigError, match="--rdzv-endpoint"):
        seeds_of(endpoint, max_nodes=2)


def test_the_command_line_wins_over_the_environment():
    environ = {
        ELASTICITY_VARIABLE: json.dumps({"suspicion_s": 3.0, "heartbeat_s": 0.5, "spares": 4}),
        SPARES_VARIABLE: "2",
    }
    settings = elasticity_of({"timeout": 900, "suspicion_s": "5"}, environ)
    assert settings.suspicion_s == 5.0
    assert settings.heartbeat_s == 0.5
    assert settings.spares == 2


def test_workers_get_what_their_agent_was_told():
    told = variables_for_workers(
        elasticity_of({"tries": "5", "timeout": 900}, {ELASTICITY_VARIABLE: '{"hang_s": 30}', SPARES_VARIABLE: "2"})
    )
    own = from_mapping({"elasticity": {"tries": 3, "collective_timeout_s": 99}, "training": {"seed": 5}})
    config = with_launcher_settings(own, told)
    assert config.elasticity.model_dump(exclude_unset=True) == {"tries": 5, "hang_s": 30, "collective_timeout_s": 99}
    assert config.training.seed == 5
    assert with_launcher_settings(own, variables_for_workers(elasticity_of({}, {SPARES_VARIABLE: "2"}))) == own


def test_many_workers_may_be_required():
    assert elasticity_of({"min_workers": "1000"}, {}).min_workers == 1000


@pytest.mark.parametrize(
    ("conf", "environ", "complaint"),
    [
        ({"suspicion": "5"}, {}, "unknown key; use one of .*suspicion_s"),
        ({"suspicion_s": "soon"}, {}, "elasticity.suspicion_s"),
        ({"heartbeat_s": "2", "suspicion_s": "1"}, {}, "at most half"),
        ({}, {ELASTICITY_VARIABLE: "{"}, "must be a JSON object"),
        ({}, {ELASTICITY_VARIABLE: "[1]"}, "must be a JSON object"),
        ({}, {SPARES_VARIABLE: "many"}, "elasticity.spares"),
    ],
)
def test_wrong_settings_are_named(conf: dict[str, str], environ: dict[str, str], complaint: str):
    with pytest.raises(ConfigError, match=complaint):
        elasticity_of(conf, environ)


def test_the_trainers_own_config_is_read_and_everything_else_wins_over_it(tmp_path: Path):
    config = tmp_path / "config.toml"
    config.write_text("[elasticity]\nmin_workers = 2\nsuspicion_s = 4\nspares = 3\n")
    command = ["elaswave.train", "--config", str(config), "--elasticity.min_workers=3"]
    settings = elasticity_of({"suspicion_s": "5"}, {SPARES_VARIABLE: "0"}, command)
    assert settings.min_workers == 3
    assert settings.suspicion_s == 5.0
    assert settings.spares == 0
    assert elasticity_of({}, {}, ["another.module", *command[1:]]).min_workers == 1


def test_a_wrong_config_of_the_trainer_is_told_before_anything_starts(tmp_path: Path):
    config = tmp_path / "config.toml"
    config.write_text("[training]\nstepz = 2\n")
    with pytest.raises(ConfigError, match=r"training.stepz = 2: unknown key"):
        elasticity_of({}, {}, ["elaswave.train", "--config", str(config)])


def test_free_ports_are_not_those_that_the_kernel_hands_out():
    first = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    found = {free_port() for _ in range(20)}
    assert all(1024 < port < max(first, 13_025) for port in found)
    assert len(found) > 10
