"""Keeps the hooks of a model from growing with each batch, as TRL turns gradient checkpointing off and on in it."""

from functools import cache, wraps
from typing import Any, cast

from torch.utils.hooks import RemovableHandle
from transformers import PreTrainedModel

from elaswave.base.patches import Patch

INPUT_HOOKS = Patch(
    name="input-hooks",
    replaces=("transformers.modeling_utils:PreTrainedModel.enable_input_require_grads",),
    reads=("transformers.modeling_utils:PreTrainedModel.{_require_grads_hook, _require_grads_hooks}",),
    reason=(
        "Each call adds the same hook once more, and TRL calls it in every batch. A new worker would have to replay "
        "all steps to get as many. Repeats change no result, and are removed."
    ),
    tested="transformers",
    switch="Only with an elastic Trainer; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`.",
)
REPEATS_MAX = 2  # `disable_input_require_grads` removes only the newest, so a second one has an effect


@cache
def drop_repeated_hooks() -> None:
    """Patch `enable_input_require_grads`, so that repeated calls don't keep adding the same hook.

    A release of transformers that doesn't fit stays unpatched, and replays only take longer.
    """
    if INPUT_HOOKS.problem():
        return
    INPUT_HOOKS.check()
    enable = PreTrainedModel.enable_input_require_grads

    @wraps(enable)
    def enable_once(model: Any) -> None:
        """Call `enable_input_require_grads`, and remove the hooks that it adds if they only repeat earlier ones."""
        earlier = getattr(model, "_require_grads_hooks", [])
        enable(model)
        added = model._require_grads_hooks
        if earlier and len(earlier) == len(added) and all(map(_repeats, added, earlier, strict=True)):
            for handle in added:
                handle.remove()
            model._require_grads_hooks = earlier
            model._require_grads_hook = earlier[0]

    cast(Any, PreTrainedModel).enable_input_require_grads = enable_once


def _repeats(added: RemovableHandle, earlier: RemovableHandle) -> bool:
    """Return whether an added hook directly follows the same earlier one, and is beyond `REPEATS_MAX`.

    Another hook between the two could have replaced the output.
    """
    hooks: Any = added.hooks_dict_ref()
    codes = [getattr(hook, "__code__", None) for hook in hooks.values()]
    return [*hooks][-2:] == [earlier.id, added.id] and codes.count(codes[-1]) > REPEATS_MAX
