"""Tells a resumed run of the corrected faults that may have touched its earlier steps.

`corrections` names the rules that are known to change for a run. Whether it has met one of these faults depends on its
script's lines or on its failures, of which a checkpoint says nothing. So every run of that kind and age is told.
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import NamedTuple

from elaswave.script.legacy.corrections import (
    BARRIERS,
    BATCH_HOOKS,
    FIRST_RANK,
    GROUP_CONTRACT,
    OWN_LOADERS,
    PROCESS_GROUP,
    SET_EPOCH,
    STAND_INS,
    VALIDATIONS,
)


class Trait(Enum):
    """A kind of run that a fault may have touched."""

    FRAMEWORK = auto()  # any of them, with several ranks
    SCRIPT_LOOP = auto()  # the script's own loop with Accelerate or Fabric
    SHARDED = auto()


class Fault(NamedTuple):
    """A corrected fault. No checkpoint of the revision `gone_in`, or of a later one, was written by a build with it."""

    subject: str
    gone_in: int
    trait: Trait | None


FAULTS = (
    Fault("BatchNorm's running statistics, whose rule this run keeps", FIRST_RANK, Trait.FRAMEWORK),
    Fault("training data that Lightning's sanity check changes", FIRST_RANK, Trait.FRAMEWORK),
    Fault("prepared loaders and a replacement's collectives before the training", FIRST_RANK, Trait.FRAMEWORK),
    Fault("Lightning's position and a rank's variables in a checkpoint after an error", FIRST_RANK, Trait.FRAMEWORK),
    Fault("a rank's metrics, compiled code and random numbers after a failure", GROUP_CONTRACT, Trait.FRAMEWORK),
    Fault("TRL's distillation with on_substep_end", GROUP_CONTRACT, Trait.FRAMEWORK),
    Fault("gathered objects, ReduceOp.AVG, and dcp.save of an unsharded model", GROUP_CONTRACT, Trait.FRAMEWORK),
    Fault("initial weights that differed between the ranks", BATCH_HOOKS, Trait.SHARDED),
    Fault("a rank that the model has stored, in batches of a missing rank", BATCH_HOOKS, Trait.FRAMEWORK),
    Fault("Lightning's on_train_batch_start and on_train_batch_end", BATCH_HOOKS, Trait.FRAMEWORK),
    Fault("a training loader that Lightning has made in setup", BATCH_HOOKS, Trait.FRAMEWORK),
    Fault("data that the script divides by rank, whose order this run keeps", OWN_LOADERS, Trait.FRAMEWORK),
    Fault("a Trainer's own get_batch_samples and save_model, and its loader's length", OWN_LOADERS, Trait.FRAMEWORK),
    Fault("a Trainer's tokens seen, sync_gradients and on_substep_end within a step", OWN_LOADERS, Trait.FRAMEWORK),
    Fault("split_between_processes, and loops over a Trainer's evaluation loader", OWN_LOADERS, Trait.FRAMEWORK),
    Fault("Lightning's hooks and counters between accumulated batches", OWN_LOADERS, Trait.FRAMEWORK),
    Fault("Accelerate's gradients between accumulated batches, and its save hooks", OWN_LOADERS, Trait.SCRIPT_LOOP),
    Fault("reductions in place or with gradients", PROCESS_GROUP, Trait.FRAMEWORK),
    Fault("the rank in a collator or compute_metrics, and is_last_process", PROCESS_GROUP, Trait.FRAMEWORK),
    Fault("gathered gradients in an epoch's last round", PROCESS_GROUP, Trait.FRAMEWORK),
    Fault("decisions by a collective while a rank had no worker", STAND_INS, Trait.FRAMEWORK),
    Fault("values read from gradients or weights in the step of a failure", STAND_INS, Trait.SCRIPT_LOOP),
    Fault(
        "counters of a job that has shrunk, ended for lack of a rank, or resumed without a replay",
        STAND_INS,
        Trait.SCRIPT_LOOP,
    ),
    Fault("a library's meters and an installed toolkit's sums after a failure", STAND_INS, Trait.FRAMEWORK),
    Fault("results that were merged behind a framework's barrier", BARRIERS, Trait.FRAMEWORK),
    Fault("the number of updates with next, zip or islice", VALIDATIONS, Trait.SCRIPT_LOOP),
    Fault("a rank's sums and metrics after a failure", VALIDATIONS, Trait.FRAMEWORK),
    Fault("reduced tensors and norms in the step of a failure", BARRIERS, Trait.SCRIPT_LOOP),
    Fault("schedulers and second optimizers after a failure", BARRIERS, Trait.SHARDED),
    Fault("the main worker's own lists and averages after its failure", VALIDATIONS, None),
    Fault("accumulation without accelerator.accumulate", SET_EPOCH, Trait.SCRIPT_LOOP),
    Fault("a Trainer's split_batches, ignore_data_skip and get_batch_samples", SET_EPOCH, Trait.FRAMEWORK),
    Fault("batches that use different blocks", SET_EPOCH, Trait.SHARDED),
    Fault("changes to a DeepSpeed config before prepare", SET_EPOCH, Trait.SHARDED),
)


def notice_for(revision: int, traits: Collection[Trait]) -> str:
    """Return the warning that lists the corrected faults which may have affected a checkpoint; empty if none has.

    `revision` is that of the checkpoint's rules, see `corrections`, and `traits` say what kind of run it is.
    """
    subjects = [fault.subject for fault in FAULTS if revision < fault.gone_in and fault.trait in (None, *traits)]
    if not subjects:
        return ""
    return (
        f"the build that wrote the checkpoint may have got these wrong: {'; '.join(subjects)}. "
        "See docs/upgrading.md and CHANGELOG.md"
    )
