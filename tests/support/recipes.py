"""The recipes for containers, with what Docker, Kubernetes and Kubeflow Trainer fill in before a container starts."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class Container:
    arguments: list[str]  # of torchrun
    variables: dict[str, str]


def read(name: str) -> Any:
    return yaml.safe_load((ROOT / name).read_text())


def compose(service: str, **given: str) -> Container:
    """`given`: variables of the shell that runs `docker compose`."""
    host = read("docker/compose.yaml")["services"][service]
    command = re.sub(r"\$\{(\w+):-([^}]*)\}", lambda match: given.get(match[1], match[2]), host["command"])
    variables = {name: value for name, value in host["environment"].items() if "$" not in value}
    return Container(shlex.split(command), variables)


def pod_variables(container: Mapping[str, Any], labels: Mapping[str, str]) -> dict[str, str]:
    """Without secrets, and without the path of the volume. `$(NAME)` stands for a variable before it."""
    variables: dict[str, str] = {}
    for entry in container["env"]:
        if "value" in entry:
            variables[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], entry["value"])
        elif field := entry["valueFrom"].get("fieldRef"):
            variables[entry["name"]] = labels[re.fullmatch(r"metadata\.labels\['(.+)'\]", field["fieldPath"])[1]]
    del variables["ELASWAVE_RUNS"]
    return variables


def trainjob(index: int) -> tuple[str, Container]:
    """Host name and container of one pod, as in the Trainer's pkg/runtime/framework/plugins/torch/torch.go."""
    job = read("launch/kubeflow/trainjob.yaml")
    name, trainer = job["metadata"]["name"], job["spec"]["trainer"]
    (nodes,) = read("launch/kubeflow/runtime.yaml")["spec"]["template"]["spec"]["replicatedJobs"]
    (container,) = nodes["template"]["spec"]["template"]["spec"]["containers"]
    variables = pod_variables(container, {"jobset.sigs.k8s.io/jobset-name": name}) | {
        "PET_NNODES": str(trainer["numNodes"]),
        "PET_NPROC_PER_NODE": str(trainer["numProcPerNode"]),
        "PET_NODE_RANK": str(index),
        "PET_MASTER_ADDR": f"{name}-node-0-0.{name}",
        "PET_MASTER_PORT": "29500",
    }
    program, *arguments = trainer["command"]
    assert program == "torchrun"
    return f"{name}-{nodes['name']}-0-{index}", Container(arguments, variables)


def batch_job(recipe: str) -> dict[str, Any]:
    """The Job that the controllers make of the recipe `jobset` or `kubeflow`."""
    if recipe == "jobset":
        (part,) = read("launch/kubernetes/jobset.yaml")["spec"]["replicatedJobs"]
        spec = part["template"]["spec"]
    else:
        (part,) = read("launch/kubeflow/runtime.yaml")["spec"]["template"]["spec"]["replicatedJobs"]
        trainer = read("launch/kubeflow/trainjob.yaml")["spec"]["trainer"]
        spec = part["template"]["spec"] | {"parallelism": trainer["numNodes"], "completions": trainer["numNodes"]}
        spec["template"]["spec"]["containers"][0]["resources"] = trainer["resourcesPerNode"]
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": recipe}, "spec": spec}
