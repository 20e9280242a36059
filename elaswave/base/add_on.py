"""What the add-on for frameworks registers with the product: facts about frameworks, and the parts that it supplies.

The layers below the add-on name no framework. Without the add-on, the defaults here hold.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

NOWHERE = re.compile(rb"(?!)")


@dataclass(frozen=True, slots=True, kw_only=True)
class AddOn:
    """The add-on's entry in its `catalogue`. Its facts also hold for an own loop that uses a framework's objects.

    Attributes:
        parts: the modules that the product calls, by name.
        tested: for each framework's package, its tested version.
        launchers: what follows `python` in commands that run torchrun's agent, and take its `--rdzv-backend`.
        rank_at_import: packages that read their rank when they are imported, so that each worker imports them itself.
        direct_use: matches source code that imports more of a framework than its tools, which many libraries import.
        uses_compiler: matches source code in which a framework makes torch import its compiler.
        creates_group: matches source code in which a framework creates torch's process group.
        packages: the packages that count as frameworks. What they open on the main worker, a survivor opens again.
        adapted_loops: prefixes of further modules whose running functions have no variables of the script.
        restored_modules: prefixes of the modules whose objects an adapter restores from the state that it keeps.
        machinery: prefixes of further types that the job restores, and that hold no state of a rank's own.
        displays: the modules of the frameworks' progress bars.
        metrics_by_id: the attribute of a module with a cache whose keys are addresses in this process.
        seedable_sampler: the module and the name of a subclass of `RandomSampler` that seeds itself by its epoch.
        optimizer_remedy: how a script gives an optimizer to its framework.
        job_names: where a framework's script finds its job.
    """

    parts: Mapping[str, str] = field(default_factory=dict)
    tested: Mapping[str, str] = field(default_factory=dict)
    launchers: tuple[tuple[str, ...], ...] = ()
    rank_at_import: frozenset[str] = frozenset()
    direct_use: re.Pattern[bytes] = NOWHERE
    uses_compiler: re.Pattern[bytes] = NOWHERE
    creates_group: re.Pattern[bytes] = NOWHERE
    packages: tuple[str, ...] = ("elaswave",)
    adapted_loops: tuple[str, ...] = ()
    restored_modules: tuple[str, ...] = ()
    machinery: tuple[str, ...] = ()
    displays: tuple[str, ...] = ()
    metrics_by_id: str = ""
    seedable_sampler: tuple[str, str] = ("", "")
    optimizer_remedy: str = ""
    job_names: str = "`ew.join()`"
