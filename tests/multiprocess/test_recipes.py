"""Recipes for clusters: linted, checked against schemas, and where it is possible run."""

import re
import subprocess
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from kubeflow_trainer_api import models as kubeflow
from support import recipes
from support.slurm import Slurm

from elaswave.cli.serve import address_of
from elaswave.config import load
from elaswave.launch.launch_settings import elasticity_of, seeds_of
from elaswave.launch.unedited import marks
from elaswave.run.run_folder import EVENTS_FOLDER

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
KUBERNETES = "1.30"


def run(*command: object, **more) -> str:
    done = subprocess.run(list(map(str, command)), cwd=ROOT, capture_output=True, text=True, check=False, **more)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def test_scripts_have_no_known_mistakes():
    run(BIN / "shellcheck", *ROOT.glob("launch/*.sbatch"), *ROOT.glob("docker/*.sh"), ROOT / ".ci/run", timeout=60)
    task = recipes.read("launch/skypilot.yaml")
    run(BIN / "shellcheck", "--shell=bash", "-", input=task["setup"] + task["run"], timeout=60)
    run(BIN / "hadolint", ROOT / "docker/Dockerfile", timeout=60)


@pytest.mark.parametrize("path", sorted(ROOT.glob("launch/kubernetes/*.yaml")), ids=lambda path: path.name)
def test_kubernetes_knows_every_field(path):
    """A JobSet is made of jobs, which have a schema of their own."""
    document = yaml.safe_load(path.read_text())
    if document["kind"] != "JobSet":
        kubernetes_validate.validate(document, KUBERNETES, strict=True)
        return
    for part in document["spec"]["replicatedJobs"]:
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": part["name"]}, **part["template"]}
        kubernetes_validate.validate(job, KUBERNETES, strict=True)
        names = [f"{document['metadata']['name']}-{part['name']}-{i}-0" for i in range(part["replicas"])]
        options = check_command(job["spec"]["template"]["spec"]["containers"][0]["args"], names)
        assert options["nnodes"].startswith(f"{part['replicas']}:")


def test_kubeflow_knows_every_field():
    """Its own models drop what they don't know."""
    runtime, trainjob = (recipes.read(f"launch/kubeflow/{name}.yaml") for name in ("runtime", "trainjob"))
    assert kubeflow.TrainerV1alpha1ClusterTrainingRuntime.from_dict(runtime).to_dict() == runtime
    assert (
        kubeflow.TrainerV1alpha1Trainer.from_dict(trainjob["spec"]["trainer"]).to_dict() == trainjob["spec"]["trainer"]
    )
    assert trainjob["spec"]["runtimeRef"]["name"] == runtime["metadata"]["name"]
    pods = [recipes.trainjob(index) for index in range(3)]
    options = [
        f"--{name[4:].lower().replace('_', '-')}={value}"
        for name, value in pods[0][1].variables.items()
        if name.startswith("PET_")
    ]
    check_command(options, [name for name, _ in pods])


def test_compose_starts_eight_workers_on_four_hosts():
    hosts = yaml.safe_load((ROOT / "docker/compose.yaml").read_text())["services"]
    monitor = hosts.pop("monitor")
    check_monitor(monitor["entrypoint"] + monitor["command"])
    assert [host["hostname"] for host in hosts.values()] == list(hosts) == ["host1", "host2", "host3", "host4"]
    for host in hosts:
        words = recipes.compose(host).arguments
        options = check_command(words, list(hosts))
        assert options["nproc-per-node"] == "2"
        load(ROOT / options["config"], [word for word in words if re.match(r"--\w+\.", word)])


def check_monitor(words: list[str]) -> None:
    """One process shows the run, and Prometheus finds its numbers once."""
    program, *arguments = words
    assert program == "elaswave"
    options = dict(word.split("=") for word in arguments if "=" in word)
    assert address_of(options["--listen"]) == ("0.0.0.0", 9400)
    assert [word for word in arguments if "=" not in word] == ["serve", "/runs/latest", "--patient"]


def test_one_pod_alone_tells_the_metrics():
    """Every number is about the whole job: with several exporters `sum()` would be as many times too high."""
    documents = [yaml.safe_load(path.read_text()) for path in ROOT.glob("launch/kubernetes/*.yaml")]
    workers, monitor = (next(one for one in documents if one["kind"] == kind) for kind in ("JobSet", "Deployment"))
    assert monitor["spec"].get("replicas", 1) == 1
    pod = monitor["spec"]["template"]
    check_monitor(pod["spec"]["containers"][0]["command"])
    (job,) = workers["spec"]["replicatedJobs"]
    annotations = [one["metadata"].get("annotations", {}) for one in (pod, job["template"]["spec"]["template"])]
    assert ["prometheus.io/scrape" in one for one in annotations] == [True, False]


def check_command(words: list[str], hosts: list[str]) -> dict[str, str]:
    """What torchrun is told makes sense to it; returns the options."""
    options = dict(re.fullmatch(r"--([^=]+)=(.*)", word).groups() for word in words if word.startswith("--"))
    assert {host.partition(".")[0] for host, _ in seeds_of(options["rdzv-endpoint"], 4)} <= set(hosts)
    elasticity_of(dict(item.split("=") for item in options.get("rdzv-conf", "").split(",") if item), {})
    return options


TORCHRUN = """#!/bin/sh
case $* in *leave_status=75*) exit "$(cat "$SLURM_FAKE/ends-$SLURMD_NODENAME")" ;; esac
"""
"""Stands for an agent that ends as a test says."""


@pytest.mark.parametrize(
    ("agents", "more", "status", "requeued"),
    [
        ({"a": 0, "b": 0}, {}, 0, 0),
        ({"a": 137, "b": 0}, {}, 0, 0),  # the job has gone on without an agent, and ended well
        ({"a": 1, "b": 1}, {}, 1, 0),
        ({"a": 143, "b": 143}, {"saved": True}, 143, 1),
        ({"a": 137, "b": 143}, {"saved": True}, 143, 1),
        ({"a": 143, "b": 143}, {}, 143, 0),  # it would only begin anew, again and again
        ({"a": 75, "b": 75}, {"saved": True}, 0, 0),  # others have joined, and go on
        ({"a": 143, "b": 143}, {"saved": True, "JOIN": "6"}, 143, 0),
        ({"a": 0, "b": 0}, {"old": True}, 0, 0),
        ({"a": 138, "b": 138}, {"saved": True}, 143, 1),  # sbatch --signal=USR1@60
        ({"a": 137, "b": 69}, {"unedited": True}, 143, 1),  # it needs the node that has died
        ({"a": 143, "b": 143}, {"unedited": True, "restarts": 20}, 143, 0),
    ],
)
def test_the_slurm_script_tells_how_the_job_has_ended(agents, more, status, requeued, tmp_path):
    slurm = Slurm(tmp_path / "slurm", 7)
    (slurm.folder / "torchrun").write_text(TORCHRUN)
    (slurm.folder / "torchrun").chmod(0o755)
    for node, end in agents.items():
        (slurm.folder / f"ends-{node}").write_text(str(end))
    if more.get("saved"):
        events = tmp_path / "runs/20260101-000000-slurm-7" / EVENTS_FOLDER
        events.mkdir(parents=True)
        (events / "rank-0-a.jsonl").write_text('{"t":1,"kind":"checkpoint","step":3}\n')
    if more.get("unedited"):
        marks_folder = tmp_path / "runs/20260101-000000-slurm-7" / marks.FOLDER
        marks_folder.mkdir(parents=True)
        (marks_folder / "a").write_text(marks.GROUP)
    environment = slurm.environment(list(agents), more.get("restarts", 0), old=more.get("old", False))
    if "JOIN" in more:
        environment["JOIN"] = more["JOIN"]
        (tmp_path / ".elaswave-6").mkdir()
        (tmp_path / ".elaswave-6/seeds").write_text("a:29406\n")
        (tmp_path / ".elaswave-6/size").write_text("1 1\n")
    done = subprocess.run(
        ["bash", ROOT / "launch/slurm.sbatch", "x.toml"], env=environment, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, slurm.requeued) == (status, requeued), done.stderr
    assert not list(tmp_path.glob(".elaswave-*.*"))
    if "JOIN" not in more:  # who joins needs it as long as the job goes on
        assert (tmp_path / ".elaswave-7").exists() is (75 in agents.values())


def test_a_job_that_is_not_there_cannot_be_joined(tmp_path):
    environment = Slurm(tmp_path / "slurm", 7).environment(["a"]) | {"JOIN": "5"}
    command = ["bash", ROOT / "launch/slurm.sbatch", "x.toml"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    assert "there is no job 5 to join" in done.stderr
