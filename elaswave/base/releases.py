"""The tested release of Python and of each library whose internals are used; `pyproject.toml` asks for the same.

Before the first step, the private names and the sources of methods that a script relies on are checked. A method's
comments, annotations and formatting don't count. A later bug-fix release can fail that check, and
so can a framework whose files the user has edited. If torchrun lacks an internal that the launcher uses, each worker
gets a supervisor process instead.
"""

import platform
import re
from importlib import metadata

from elaswave.base.plugins import add_on
from elaswave.errors import NotElastic

TESTED = frozendict(
    python="3.15.1",
    torch="2.16.0",
    triton="3.9.0",
    numpy="2.6.0",
    safetensors="0.8.0",
    datasets="5.3.0",
    bitsandbytes="0.51.0",
    torchao="0.18.0",
    transformers="5.27.1",
    peft="0.22.0",
    deepspeed="0.20.4",
)
"""The tested version of each library that is patched or subclassed. Others of its minor release count as tested."""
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

aliases: dict[str, str] = {}
"""For a library that is published under two names: the module prefixes that this process uses, by declared prefix."""
distributions: dict[str, str] = {}
"""For such a library: the name under which it is installed, by the name of its declared package."""


def all_tested() -> frozendict[str, str]:
    """Return the tested version of each library and framework."""
    return TESTED | frozendict(add_on().tested)


def is_tested(package: str, version: str) -> bool:
    """Return whether a version belongs to the package's tested minor release."""
    return release_of(version) == release_of(all_tested()[package])


def requirement(package: str) -> str:
    """Return the tested minor release as a requirement for pip, such as `torch>=2.16,<2.17`."""
    major, minor = release_of(all_tested()[package])
    return f"{distribution_of(package)}>={major}.{minor},<{major}.{minor + 1}"


def distribution_of(package: str) -> str:
    """Return the name under which a package is installed."""
    return distributions.get(package, package)


def as_chosen(name: str) -> str:
    """Translate a declared dotted name to the modules that this process uses; see `aliases`."""
    for declared, chosen in aliases.items():
        if name.startswith(declared):
            return chosen + name.removeprefix(declared)
    return name


def release_of(version: str) -> tuple[int, int]:
    """Return the major and minor number of a version, such as (2, 16) for `2.16.0a0+git1234`."""
    major, minor = re.findall(r"\d+", version)[:2]
    return int(major), int(minor)


def check_torch_for_fsdp(version: str) -> None:
    """Raise ConfigError unless models of `fully_shard` can be trained with this version of torch."""
    # Resharding in place sets FSDP2's private fields, and one that another release has added would keep a stale value.
    if not is_tested("torch", version):
        reason = "a script that imports fully_shard, or calls job.mesh, needs {}.{}".format(
            *release_of(TESTED["torch"])
        )
        raise NotElastic("torch", f"{version}", reason, f"pip install '{requirement('torch')}'")


def installed(package: str) -> str | None:
    """Return the installed version of a package without importing it, or None if it isn't installed."""
    if package == "python":
        return platform.python_version()
    try:
        return metadata.version(distribution_of(package))
    except metadata.PackageNotFoundError:
        return None


def install_advice(package: str) -> str:
    """Return advice on how to replace the installed release of a package by one that fits."""
    tested = all_tested()[package]
    if package == "python":
        return "use Python {}.{}".format(*release_of(tested))
    version = installed(package)
    if version is None or not is_tested(package, version):
        return f"pip install '{requirement(package)}'"
    is_edited = version.partition("+")[0] == tested
    return f"pip install {'--force-reinstall --no-deps ' * is_edited}'{distribution_of(package)}=={tested}'"
