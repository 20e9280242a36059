"""Tells by the call stack whether the script or its framework asks, and at which of the script's lines."""

import os
from types import FrameType

from elaswave.integrations import catalogue, lightning_names
from elaswave.launch.worker import successor
from elaswave.script.variables.objects import is_of_script

# These pass a script's collective on.
RELAYS = ("elaswave", "accelerate", *lightning_names.PACKAGES, "lightning_utilities", "torch")
RELAYS += ("typing_extensions", "warnings")  # they wrap torch's deprecated functions


def is_script_calling() -> bool:
    """Return whether the calling function was called by the script or its libraries, and not by a framework.

    Returns false if no frame may be read.
    """
    caller = successor.find_caller(2)
    return caller is not None and not is_framework(caller)


def is_script_reading(name: str) -> bool:
    """Return whether the calling function was called by the script's own code, and not by any library.

    The script may also call through functions with this `name`. Returns false if no frame may be read.
    """
    caller = successor.find_caller(2, lambda frame: frame.f_code.co_name == name)
    if caller is None or successor.package_of(caller) in (*catalogue.PACKAGES, "peft"):
        return False
    return is_of_script(caller.f_globals.get("__name__", ""))


def is_framework(frame: FrameType) -> bool:
    return successor.package_of(frame) in (*catalogue.PACKAGES, "torch")


def calling_frame() -> FrameType | None:
    """Return the frame in which the script has called its framework; None if no frame may be read."""
    caller = successor.find_caller(1, is_relay)
    return None if caller is None or is_relay(caller) else caller


def describe_call(name: str, caller: FrameType | None) -> str:
    return name if caller is None else f"{name} at {os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}"


def is_relay(frame: FrameType) -> bool:
    return successor.package_of(frame) in RELAYS


def relays_barrier(frame: FrameType) -> bool:
    """Return whether a frame is a library's barrier function, which only passes its caller's barrier on."""
    return is_of_group(frame) or (is_relay(frame) and frame.f_code.co_name in ("barrier", "wait_for_everyone"))


def is_of_group(frame: FrameType) -> bool:
    """Return whether a frame lies between a call of `torch.distributed.barrier` and `Barriers`."""
    is_ours = successor.package_of(frame) == "elaswave" and frame.f_code.co_name.endswith("barrier")
    return is_ours or frame.f_globals.get("__name__", "").startswith("torch.distributed.")
