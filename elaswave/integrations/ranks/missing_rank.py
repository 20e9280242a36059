"""The one rule for a rank of a framework's script that has no worker, whether or not the model is sharded (pure).

While a replacement is coming, the job prefers a remedy with which no value stands in for that rank, and no worker acts
for it.

docs/replacements.md has the rule for users.
"""

from enum import Enum, auto


class Remedy(Enum):
    """What the survivors do at a place of the script that needs a missing rank, in order of preference."""

    WAIT = auto()  # the replacement runs its rank's code from the last safe point, and joins at that place
    RESTART = auto()  # all workers begin again from the last step, with the variables of every rank
    SHRINK = auto()  # the survivors go on, and share out that rank's batches
    END = auto()  # they save the last step, and end with a command that resumes


def choose_remedy(*, is_coming: bool, can_wait: bool, can_restart: bool, can_shrink: bool) -> Remedy:
    """Return the first remedy that is possible. All survivors must give the same arguments.

    Args:
        is_coming: every missing rank has a replacement on its way.
        can_wait: a replacement can come to the survivors' place.
        can_restart: the last step can still be saved as it has ended, and a launcher would start the workers again.
        can_shrink: nothing that the script does from here on needs every rank.
    """
    if is_coming and can_wait:
        return Remedy.WAIT
    if is_coming and can_restart:
        return Remedy.RESTART
    return Remedy.SHRINK if can_shrink else Remedy.END
