"""Tells a resumed run of the corrected faults that may have touched its earlier steps.

`corrections` names the rules that are known to change for a run. Whether it has met one of these faults depends on its
script's lines or on its failures, of which a checkpoint says nothing. So every run of that kind and age is told.
Most were faults of adapters, so `integrations/legacy/corrected_faults.py` lists them.
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import NamedTuple

from elaswave.base.plugins import framework_part


class Trait(Enum):
    """A kind of run that a fault may have touched."""

    FRAMEWORK = auto()  # any of them, with several ranks
    SCRIPT_LOOP = auto()  # the script's own loop over a loader that a framework has prepared
    SHARDED = auto()


class Fault(NamedTuple):
    """A corrected fault. No checkpoint of the revision `gone_in`, or of a later one, was written by a build with it."""

    subject: str
    gone_in: int
    trait: Trait | None


def notice_for(revision: int, traits: Collection[Trait]) -> str:
    """Return the warning that lists the corrected faults which may have affected a checkpoint; empty if none has.

    `revision` is that of the checkpoint's rules, see `corrections`, and `traits` say what kind of run it is.
    """
    faults = framework_part("corrected faults").FAULTS
    subjects = [fault.subject for fault in faults if revision < fault.gone_in and fault.trait in (None, *traits)]
    if not subjects:
        return ""
    return (
        f"the build that wrote the checkpoint may have got these wrong: {'; '.join(subjects)}. "
        "See docs/upgrading.md and CHANGELOG.md"
    )
