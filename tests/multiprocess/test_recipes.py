"""Recipes for clusters: linted, checked against schemas, and where it is possible run."""

import os
import re
import subprocess
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from kubeflow_trainer_api import models as kubeflow
from support import recipes

from elaswave.cli.serve import address_of
from elaswave.config import load
from elaswave.launch.launch_settings import elasticity_of, seeds_of

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
KUBERNETES = "1.30"


def run(*command: object, **more) -> str:
    done = subprocess.run(list(map(str, command)), cwd=ROOT, capture_output=True, text=True, check=False, **more)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def test_scripts_have_no_known_mistakes():
    run(
        BIN / "shellcheck",
        *ROOT.glob("launch/*.sbatch"),
        *ROOT.glob("docker/*.sh"),
        ROOT / ".ci/run",
        ROOT / "tests/compat/run",
        timeout=60,
    )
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
    job = recipes.batch_job("jobset")
    kubernetes_validate.validate(job, KUBERNETES, strict=True)
    (part,) = document["spec"]["replicatedJobs"]
    pods = job["spec"]["completions"]
    assert part["replicas"] == 1
    assert job["spec"]["parallelism"] == pods
    names = [f"{document['metadata']['name']}-{part['name']}-0-{index}" for index in range(pods)]
    options = check_command(job["spec"]["template"]["spec"]["containers"][0]["args"], names)
    assert options["nnodes"].startswith(f"{pods}:")


@pytest.mark.parametrize("recipe", ["jobset", "kubeflow"])
def test_a_pod_has_a_gpu_and_knows_its_grace_period(recipe):
    pod = recipes.batch_job(recipe)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert int(container["resources"]["limits"]["nvidia.com/gpu"]) == 1
    assert not container["image"].endswith(":latest")
    assert f"notice_s={pod['terminationGracePeriodSeconds']}," in str(container)


@pytest.mark.parametrize("recipe", ["jobset", "kubeflow"])
def test_a_pod_opens_the_volume_of_the_runs_to_its_user(recipe, tmp_path):
    """As where the storage's driver ignores `fsGroup`. Storage that forbids it doesn't fail the pod."""
    pod = recipes.batch_job(recipe)["spec"]["template"]["spec"]
    (init,) = pod["initContainers"]
    assert init["image"] == pod["containers"][0]["image"]
    assert init["securityContext"] == {"runAsUser": 0}
    assert all(mount in pod["containers"][0]["volumeMounts"] for mount in init["volumeMounts"])
    for folder in (tmp_path / "missing", tmp_path):
        run(*(word.replace("/runs", str(folder)) for word in init["command"]))
    if os.geteuid() == 0:
        assert tmp_path.stat().st_gid == pod["securityContext"]["fsGroup"]
        assert tmp_path.stat().st_mode & 0o2070 == 0o2070


def test_the_image_looks_for_the_driver_where_gke_mounts_it():
    assert re.search(r"^ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64\b", (ROOT / "docker/Dockerfile").read_text(), re.M)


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
    assert [name for name, service in hosts.items() if "build" in service] == ["host1"]
    assert {(service["image"], service["pull_policy"]) for service in hosts.values()} == {("elaswave", "never")}
    monitor = hosts.pop("monitor")
    check_monitor(monitor["entrypoint"] + monitor["command"])
    assert [host["hostname"] for host in hosts.values()] == list(hosts) == ["host1", "host2", "host3", "host4"]
    for host in hosts:
        words = recipes.compose(host).arguments
        options = check_command(words, list(hosts))
        assert options["nproc-per-node"] == "2"
        assert f"{options['rdzv-conf']}s" == f"notice_s={hosts[host]['stop_grace_period']}"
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
