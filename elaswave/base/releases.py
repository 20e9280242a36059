"""The releases of Python and torch that work: `pyproject.toml` accepts the same, and `make matrix` tests them.

Before the first step, the private names and the sources of methods that a script relies on are checked. A method's
comments, annotations and formatting don't count. A later bug-fix release within a tested range can fail that check, and
so can a framework whose files the user has edited. If torchrun lacks an internal that the launcher uses, each worker
gets a supervisor process instead.
"""

import platform
import re
from importlib import metadata
from typing import NamedTuple

from elaswave.base.plugins import add_on
from elaswave.errors import NotElastic

Release = tuple[int, int]


class Releases(NamedTuple):
    """A range of minor releases, from the oldest to the newest, both included."""

    oldest: Release
    newest: Release

    def include(self, release: Release) -> bool:
        return self.oldest <= release <= self.newest

    def __str__(self) -> str:
        return " to ".join(dict.fromkeys("{}.{}".format(*release) for release in self))

    def requirement(self, package: str) -> str:
        """Return the range as a requirement for pip, such as `torch>=2.7,<2.17`."""
        return "{}>={}.{},<{}.{}".format(package, *self.oldest, self.newest[0], self.newest[1] + 1)


PYTHON = Releases((3, 11), (3, 15))
TORCH = Releases((2, 7), (2, 16))
"""The tested releases of torch. The oldest is the first whose torchrun loads rendezvous handlers from entry points."""
TORCH_FOR_FSDP = Releases((2, 13), TORCH.newest)
"""The releases of torch that are tested with FSDP2. Resharding in place sets its private fields, and a field that a
later release adds would keep a stale value."""
TESTED = {
    "python": PYTHON,
    "torch": TORCH,
    "torch for fully_shard": TORCH_FOR_FSDP,
    "datasets": Releases((4, 0), (5, 2)),
    "numpy": Releases((1, 26), (2, 6)),
    "safetensors": Releases((0, 4), (0, 8)),
    "bitsandbytes": Releases((0, 50), (0, 51)),
    "torchao": Releases((0, 17), (0, 18)),
    "triton": Releases((3, 9), (3, 9)),
}
"""The tested releases of the libraries that are patched or subclassed; a key's first word is the package's name."""
MODEL_LIBRARIES = {"transformers": ((5, 20), "5.27.1"), "peft": ((0, 22), "0.22.0"), "deepspeed": ((0, 19), "0.20.4")}
"""The libraries whose models a pipeline trains, each with its oldest tested release and its newest tested version."""
MODEL_IMPORTS = {
    "transformers": (
        "elaswave.engines.pipeline.models.huggingface",
        "transformers.AutoModelForCausalLM",
        "transformers.GenerationMixin",
        "transformers.PreTrainedModel",
        "transformers.quantizers.auto",
        "huggingface_hub.get_cached_repo_tree",
    )
}
"""By `model.name`, most of what a worker imports for such a model; that takes longer than torch itself."""
TRANSFORMERS_REMEDY = "install transformers 5.25 or newer, or a newer torch"

aliases: dict[str, str] = {}
"""For a library that is published under two names: the module prefixes that this process uses, by declared prefix."""
distributions: dict[str, str] = {}
"""For such a library: the name under which it is installed, by the name of its declared package."""


def all_tested() -> dict[str, Releases]:
    """Return the tested releases of libraries and frameworks, by the keys that patches name."""
    frameworks = {**MODEL_LIBRARIES, **add_on().tested}
    return TESTED | {name: Releases(oldest, release_of(newest)) for name, (oldest, newest) in frameworks.items()}


def newest_tested() -> dict[str, str]:
    """Return each framework's newest tested version, which is advised if a later fix of its release doesn't fit."""
    return {name: newest for name, (_, newest) in {**MODEL_LIBRARIES, **add_on().tested}.items()}


def transformers_problem(version: str | None, torch_version: str) -> str:
    """Return why this version of transformers doesn't work with a torch that it accepts; empty if it works."""
    if version and release_of(torch_version) == (2, 7) and (5, 20) <= release_of(version) < (5, 25):
        return "can't import its models with torch 2.7"
    return ""


def distribution_of(package: str) -> str:
    """Return the name under which a package is installed."""
    return distributions.get(package, package)


def as_chosen(name: str) -> str:
    """Translate a declared dotted name to the modules that this process uses; see `aliases`."""
    for declared, chosen in aliases.items():
        if name.startswith(declared):
            return chosen + name.removeprefix(declared)
    return name


def release_of(version: str) -> Release:
    """Return the major and minor number of a version, such as (2, 13) for `2.13.0a0+git1234`."""
    major, minor = re.findall(r"\d+", version)[:2]
    return int(major), int(minor)


def check_torch_for_fsdp(version: str) -> None:
    """Raise ConfigError unless models of `fully_shard` can be trained with this version of torch."""
    if not TORCH_FOR_FSDP.include(release_of(version)):
        remedy = f"pip install '{TORCH_FOR_FSDP.requirement('torch')}'"
        reason = f"a script that imports fully_shard, or calls job.mesh, needs {TORCH_FOR_FSDP}"
        raise NotElastic("torch", str(version), reason, remedy)


def installed(package: str) -> str | None:
    """Return the installed version of a package without importing it, or None if it isn't installed."""
    if package == "python":
        return platform.python_version()
    try:
        return metadata.version(distribution_of(package))
    except metadata.PackageNotFoundError:
        return None


def install_advice(tested: str) -> str:
    """Return advice on how to replace the installed release by one that fits. `tested` is a key of `all_tested`."""
    package = tested.split()[0]
    releases = all_tested()[tested]
    if package == "python":
        return f"use Python {releases}"
    version = installed(package)
    newest = newest_tested().get(package)
    package = distribution_of(package)
    if version is None or not releases.include(release_of(version)):
        return f"pip install '{releases.requirement(package)}'"
    if newest is None:
        return f"pip install '{releases.requirement(package)},!={version}'"
    if newest == version:  # its files have been edited
        return f"pip install --force-reinstall --no-deps '{package}=={newest}'"
    return f"pip install '{package}=={newest}'"
