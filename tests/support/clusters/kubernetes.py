"""The manifests on a real kube-apiserver, and their Jobs under the real Job controller.

There is no kubelet: the scenarios run a pod's command themselves and report its exit status. The controllers of JobSet
and Kubeflow Trainer don't run either; their CRDs are checked if CRDS names a folder with them.
"""

import contextlib
import json
import os
import time
from functools import partial
from pathlib import Path

import yaml
from support import recipes
from support.clusters.harness import ROOT, Scenario, output_of, running, text_of, until

from elaswave.launch.launch_settings import free_port

PODS = 2  # instead of the recipe's number
EVICTIONS = 4  # one more than the failures that a pod may have
CUSTOM_KINDS = ("JobSet", "ClusterTrainingRuntime", "TrainJob")


class ControlPlane:
    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.stack = stack
        etcd, peers, server = (free_port() for _ in range(3))
        token = os.urandom(12).hex()
        (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        output_of("openssl", "genrsa", "-out", folder / "accounts.key", "2048")
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "clusters": [
                {
                    "name": "test",
                    "cluster": {"server": f"https://127.0.0.1:{server}", "certificate-authority": "apiserver.crt"},
                }
            ],
        }
        (folder / "kubeconfig").write_text(json.dumps(config))
        etcd_url = f"http://127.0.0.1:{etcd}"
        self._start(
            f"etcd --data-dir=etcd --listen-client-urls={etcd_url} --advertise-client-urls={etcd_url} "
            f"--listen-peer-urls=http://127.0.0.1:{peers}"
        )
        self._start(
            f"kube-apiserver --etcd-servers={etcd_url} --bind-address=127.0.0.1 --secure-port={server} --cert-dir=. "
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 "
            "--token-auth-file=tokens.csv --service-account-issuer=test --service-account-key-file=accounts.key "
            "--service-account-signing-key-file=accounts.key --disable-admission-plugins=ServiceAccount"
        )
        until(self._is_ready, "kube-apiserver")
        self._start(
            "kube-controller-manager --kubeconfig=kubeconfig --controllers=job --leader-elect=false --secure-port=0"
        )

    def _start(self, command: str) -> None:
        words = command.split()
        self.stack.enter_context(running(words, self.folder / f"{words[0]}.log"))

    def _is_ready(self) -> bool:
        time.sleep(2)  # each start of kubectl costs the server processor time that it needs to start
        with contextlib.suppress(AssertionError):
            return bool(self.kubectl("get", "namespace", "default"))
        return False

    def kubectl(self, *words: object, document: object = None) -> str:
        options = ["--kubeconfig=kubeconfig", "--cache-dir=cache", "--warnings-as-errors"]
        return output_of("kubectl", *options, *words, cwd=self.folder, input=json.dumps(document))

    def create(self, document: object, *options: str) -> None:
        self.kubectl("create", "--validate=strict", "--filename=-", *options, document=document)

    def get(self, *words: str) -> dict:
        return json.loads(self.kubectl("get", *words, "--output=json"))


def manifests(plane: ControlPlane) -> str:
    paths = sorted([*ROOT.glob("launch/kubernetes/*.yaml"), *ROOT.glob("launch/kubeflow/*.yaml")])
    documents = [yaml.safe_load(path.read_text()) for path in paths]
    if crds := os.environ.get("CRDS"):
        plane.kubectl("create", f"--filename={Path(crds).absolute()}")
        plane.kubectl("wait", "--for=condition=Established", "--timeout=300s", "--all", "customresourcedefinitions")
    accepted = [document for document in documents if crds or document["kind"] not in CUSTOM_KINDS]
    for document in [*accepted, *(recipes.batch_job(recipe) for recipe in ("jobset", "kubeflow"))]:
        plane.create(document)
    unchecked = "" if crds else f"; without CRDS, not checked: {', '.join(CUSTOM_KINDS)} around them"
    return f"accepted: {', '.join(document['kind'] for document in accepted)}, the Jobs of both recipes{unchecked}"


class BatchJob:
    """The Job of a recipe, with fewer pods."""

    def __init__(self, plane: ControlPlane, recipe: str, name: str, pods: int) -> None:
        self._plane = plane
        self._name = name
        document = recipes.batch_job(recipe)
        document["metadata"]["name"] = name
        document["spec"] |= {"parallelism": pods, "completions": pods}
        plane.create(document)

    @property
    def has_failed(self) -> bool:
        conditions = self._plane.get("job", self._name)["status"].get("conditions", [])
        return any(condition["type"] in ("FailureTarget", "Failed") for condition in conditions)

    def new_pods(self) -> list[dict]:
        selectors = [f"--selector=job-name={self._name}", "--field-selector=status.phase=Pending"]
        return self._plane.get("pods", *selectors)["items"]

    def wait_pods(self, count: int) -> list[dict]:
        """Empty if the Job fails instead."""

        def is_decided() -> bool:
            time.sleep(2)
            return self.has_failed or len(self.new_pods()) == count

        until(is_decided, "new pods")
        return [] if self.has_failed else self.new_pods()

    def report_exit(self, pod: dict, exit_code: int, *, is_disrupted: bool = False) -> None:
        """As a kubelet does for `restartPolicy: Never`."""
        (container,) = pod["spec"]["containers"]
        assert pod["spec"]["restartPolicy"] == "Never"
        state = {"terminated": {"exitCode": exit_code, "finishedAt": time.strftime("%FT%TZ", time.gmtime())}}
        status = {
            "phase": "Failed" if exit_code else "Succeeded",
            "conditions": [{"type": "DisruptionTarget", "status": "True"}] * is_disrupted,
            "containerStatuses": [{"name": container["name"], "image": container["image"], "state": state}],
        }
        patch = ["--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}"]
        self._plane.kubectl("patch", "pod", pod["metadata"]["name"], *patch)


def script_error(plane: ControlPlane) -> str:
    """The pods of the JobSet run a script that fails in its third step, again and again."""
    script = plane.folder / "train.py"
    healthy = Path(__file__).with_name("loop_script.py").read_text()
    script.write_text(healthy.replace("optimizer.step()", "optimizer.step() if step.number < 3 else optimizer.stpe()"))
    (plane.folder / "hurry").touch()
    started_s = time.monotonic()
    job = BatchJob(plane, "jobset", "typo", PODS)
    attempts = 0
    while pods := job.wait_pods(PODS):
        attempts += 1
        (container,) = pods[0]["spec"]["containers"]
        here = [f"--rdzv-endpoint=127.0.0.1:{free_port()}", f"--nnodes={PODS}:4096", script]
        variables = recipes.pod_variables(container, pods[0]["metadata"]["labels"]) | {
            "ELASWAVE_SECRET": os.urandom(16).hex()
        }
        command = ["torchrun", *container["args"][:-1], *here]
        agents = [plane.stack.enter_context(running(command, plane.folder / "pods.log", variables)) for _ in pods]
        until(lambda agents=agents: None not in [agent.poll() for agent in agents], "the end of the pods")
        for pod, agent in zip(pods, agents, strict=True):
            job.report_exit(pod, agent.returncode)
        assert attempts < 10, "the Job doesn't fail"
    assert "has no attribute 'stpe'" in text_of(plane.folder / "pods.log")
    return f"Job failed after {attempts} attempts and {(time.monotonic() - started_s) / 60:.1f} minutes"


def evictions(plane: ControlPlane) -> str:
    """Under Kubeflow's runtime: drained pods exit with 143, those of a failed machine with anything."""
    drained, lost = (BatchJob(plane, "kubeflow", name, 1) for name in ("drained", "lost"))
    for _ in range(EVICTIONS):
        drained.report_exit(*drained.wait_pods(1), 143)
        lost.report_exit(*lost.wait_pods(1), 137, is_disrupted=True)
    assert drained.wait_pods(1)
    assert lost.wait_pods(1)
    return f"a pod is replaced after each of {EVICTIONS} evictions and {EVICTIONS} machine failures"


def _on_own_control_plane(scenario, folder: Path) -> str:
    with contextlib.ExitStack() as stack:
        return scenario(ControlPlane(folder, stack))


_VARIANTS = {manifests: "both-recipes", script_error: "jobset", evictions: "kubeflow"}
SCENARIOS = [
    Scenario("kubernetes", scenario.__name__.replace("_", "-"), variant, partial(_on_own_control_plane, scenario))
    for scenario, variant in _VARIANTS.items()
]
