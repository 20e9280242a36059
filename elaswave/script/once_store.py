"""Results that nobody can compute again, such as answers of a server, kept for whoever computes their batch again.

A result is written to the run folder, which all hosts share, before anybody uses it. Of several workers that get one
for the same place, the first writer wins, and all use its result.
"""

import json
import os
import re
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import safetensors.torch
import torch

from elaswave.base import redaction
from elaswave.base.device_copies import copy_to_device
from elaswave.base.files import write_file
from elaswave.base.log import Notices
from elaswave.errors import ConfigError
from elaswave.state import states

FOLDER = "once"  # in the run folder; it has a folder for each span of steps
SPAN_NAME = re.compile(r"(\d{1,18})-(\d{1,18})")
RESULT_BYTES_MAX = 1 << 30
SKELETON = "skeleton"  # the entry of a file that has all but the tensors, as JSON
MISSING = sentinel("MISSING")  # a result may be None


class Span(NamedTuple):
    """The range of steps that need a result, which is computed in the first of them."""

    first: int
    last: int

    def is_over(self, step: int) -> bool:
        """Return whether the results that are stored for this range of steps can be deleted in `step`.

        The step before may still be repeated. A range in the future is left over from a run that has crashed.
        """
        return self.last < step - 1 or self.first > step


def encode(result: Any) -> bytes:
    """Serialize a result as safetensors, a format that runs no code and has no more data than bytes."""
    tensors = list[torch.Tensor]()
    try:
        skeleton = states.pack(result, tensors)
    except ConfigError as error:
        raise ConfigError("step.once", "its result", error.explanation) from None
    text = json.dumps([skeleton, [not tensor.is_cpu for tensor in tensors]])
    entries = {SKELETON: torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)}
    for number, tensor in enumerate(tensors):
        entries[str(number)] = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
    return safetensors.torch.save(entries)


def _without_secrets(data: bytes) -> bytes:
    """Return an encoded result for a checkpoint, with the names of secrets in place of their values."""
    with suppress(safetensors.SafetensorError, KeyError, ValueError):  # `decode` tells of the damage
        entries = safetensors.torch.load(data)
        text = redaction.known().hidden(entries[SKELETON].numpy().tobytes().decode())
        skeleton = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
        return safetensors.torch.save(entries | {SKELETON: skeleton})
    return data


def decode(data: bytes, device: torch.device) -> Any:
    """Deserialize what `encode` has returned, or raise ValueError.

    Tensors that were on an accelerator are moved to `device`.
    """
    try:
        entries = safetensors.torch.load(data)
        text = entries.pop(SKELETON).numpy().tobytes().decode()
        skeleton, were_on_device = json.loads(redaction.known().revealed(text, is_json=True))
        tensors = [entries[str(number)].clone() for number in range(len(entries))]  # aligned, as new tensors are
        pairs = zip(tensors, were_on_device, strict=True)
        return states.unpack(
            skeleton, [copy_to_device(tensor, device) if is_moved else tensor for tensor, is_moved in pairs]
        )
    except torch.OutOfMemoryError, ConfigError:
        raise
    except Exception as error:  # each parser has errors of its own
        raise ValueError(f"it is damaged ({type(error).__name__})") from error


def _read(path: Path) -> bytes:
    """Read a result's file. Raises OSError, or ValueError for a file that no worker can have written."""
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # a pipe would block
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode) or status.st_size > RESULT_BYTES_MAX:
            raise ValueError(f"it is no file of at most {RESULT_BYTES_MAX >> 20} MiB")
        return file.read(status.st_size)


class OnceStore:
    """One worker's access to the stored results; without a run folder they stay in its memory."""

    def __init__(self, run_folder: Path | None) -> None:
        self._folder = run_folder and run_folder / FOLDER
        self._unwritten: dict[tuple[Span, str], bytes] = {}
        self._warn = partial(Notices().tell, "storage")  # one topic, so only the first warning is shown

    def get(
        self, name: str, span: Span, step: int, work: Callable[[], Any], device: torch.device, saved: Path | None = None
    ) -> Any:
        """Return the result that is stored under a name, or else call `work` and store its result for all workers.

        It is a new copy in both cases: the first computation must not get other strides or types than later ones.

        Args:
            span: the steps that need the result; it is dropped after them.
            step: the present step.
            device: where those tensors go that were on an accelerator.
            saved: a folder that `save` has written, where the result may be.
        """
        self._unwritten = {key: data for key, data in self._unwritten.items() if not key[0].is_over(step)}
        if (span, name) in self._unwritten:
            return decode(self._unwritten[span, name], device)
        path = self._folder and self._folder / f"{span.first}-{span.last}" / name
        if (stored := self._load(path, device)) is not MISSING:
            return stored
        result = self._load(saved and saved / name, device)
        data = encode(work() if result is MISSING else result)
        is_written = path is not None and self._write(path, data, step)
        if is_written and (stored := self._load(path, device)) is not MISSING:  # another worker may have been first
            return stored
        self._unwritten[span, name] = data
        return decode(data, device)

    def _load(self, path: Path | None, device: torch.device) -> Any:
        """Return the result in a file, or `MISSING` if there is none that can be used. A damaged file is removed."""
        if path is None:
            return MISSING
        try:
            return decode(_read(path), device)
        except FileNotFoundError, NotADirectoryError:
            return MISSING
        except ConfigError:  # the file is intact, and names a secret that this run lacks
            raise
        except (OSError, ValueError) as error:
            self._warn(f"the kept result {path} is computed again, as {error}")
            with suppress(OSError):
                path.unlink()
            return MISSING

    def _write(self, path: Path, data: bytes, step: int) -> bool:
        """Write a result unless its file exists, and return False if that fails.

        A failure is only a warning, as a full disk must not end the training.
        """
        try:
            if len(data) > RESULT_BYTES_MAX:
                raise OSError(0, f"it has more than {RESULT_BYTES_MAX >> 20} MiB")
            with suppress(FileExistsError):
                path.parent.mkdir(parents=True)
                self._remove_spans(step)
            write_file(path, data, overwrites=False, is_private=True)
        except OSError as error:
            self._warn(f"{path} can't be kept ({error.strerror}); a worker that takes over its batch gets a new result")
            return False
        return True

    def _spans(self) -> dict[Span, Path]:
        """Return the folders of stored results that exist on disk, by the range of steps that needs them."""
        if self._folder is None or not self._folder.is_dir():
            return {}
        matches = [SPAN_NAME.fullmatch(name) for name in os.listdir(self._folder)]
        return {Span(int(match[1]), int(match[2])): self._folder / match[0] for match in matches if match}

    def _remove_spans(self, step: int) -> None:
        """Delete the folders of stored results that no step needs any more. One worker does this for all."""
        for span, folder in self._spans().items():
            if span.is_over(step):
                shutil.rmtree(folder, ignore_errors=True)

    def save(self, step: int, target: Path) -> None:
        """Copy to `target`, for a checkpoint, the results that exist by the end of a step and that later steps need."""
        results = {name: data for (span, name), data in self._unwritten.items() if span.first <= step < span.last}
        for span, folder in self._spans().items():
            for path in folder.glob("[!.]*") if span.first <= step < span.last else ():  # hidden files are unfinished
                with suppress(OSError, ValueError):
                    results[path.name] = _read(path)
        for name, data in results.items():
            target.mkdir(parents=True, exist_ok=True)
            write_file(target / name, _without_secrets(data))

    def clear(self) -> None:
        """Delete all kept results at the end of the training."""
        self._unwritten.clear()
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
