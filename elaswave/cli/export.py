"""`elaswave export`: writes a checkpoint's weights as a safetensors file, for transformers, or for DeepSpeed."""

import argparse
from collections.abc import Sequence
from pathlib import Path

lazy import torch  # only after checking the arguments

from elaswave.cli.arguments import Parser
from elaswave.errors import ConfigError
from elaswave.run.run_folder import find_run
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import refuse_damaged
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, RESUME_SETTING
lazy from elaswave.engines.pipeline.export.pretrained import write_pretrained
lazy from elaswave.state.checkpoint import export
lazy from elaswave.state.checkpoint.weights import open_weights

DTYPES = ("float32", "bfloat16", "float16")


def run(argv: Sequence[str]) -> int:
    about = "Write the parameters of a checkpoint as one safetensors file."
    parser = Parser("export", about)
    about = "a run, for its newest one; or runs/.../step-00000040"
    parser.add_argument("checkpoint", nargs="+", metavar="CHECKPOINT", help=about)
    parser.add_argument("file", metavar="FILE", help="output file, such as model.safetensors")
    parser.add_argument("--state", nargs="+", default=(), metavar="NAME", help="also optimizer state: importance, ...")
    about = "write a universal checkpoint of DeepSpeed into the folder FILE"
    parser.add_argument("--universal", action="store_true", help=about)
    about = "write the folder FILE for from_pretrained: a pipeline's model of transformers, with config and tokenizer"
    parser.add_argument("--transformers", action="store_true", help=about)
    parser.add_argument("--average", action="store_true", help="write the mean of several checkpoints")
    parser.add_argument("--dtype", choices=DTYPES, help="convert the weights")
    arguments = parser.parse_args(list(argv))
    if arguments.transformers and (arguments.universal or arguments.state):
        raise ConfigError("--transformers", True, "use it without --universal and --state")
    if arguments.universal and arguments.state:
        raise ConfigError("--state", " ".join(arguments.state), "remove it: --universal writes the whole state")
    sources = arguments.checkpoint
    if len(sources) > 1 and not arguments.average:
        raise ConfigError("CHECKPOINT", " ".join(sources), "name one, or add --average for their mean")
    if arguments.average and len(sources) == 1:
        raise ConfigError("--average", True, "name at least two checkpoints, and then FILE")
    if (arguments.average or arguments.dtype) and (arguments.universal or arguments.state):
        option, value = ("--average", True) if arguments.average else ("--dtype", arguments.dtype)
        raise ConfigError(option, value, "is only for weights; use it without --universal and --state")
    try:
        return _export([*map(_find, sources)], arguments)
    except ConfigError as error:
        if error.key != RESUME_SETTING:
            raise
        raise _of_argument(error, " ".join(sources)) from error
    except OSError as error:
        raise ConfigError("FILE", arguments.file, f"cannot be written: {error.strerror or error}") from error


def _find(source: str) -> Path:
    """Return the undamaged checkpoint that an argument names."""
    is_name = "/" not in source and not Path(source).exists()
    try:
        folder = folders.resolve(str(find_run(source)) if is_name else source)
        refuse_damaged(folder)
    except ConfigError as error:
        if error.key not in (RESUME_SETTING, "run"):
            raise
        raise _of_argument(error, source) from error
    return folder


def _of_argument(error: ConfigError, source: str) -> ConfigError:
    place = "" if str(error.value) == source else f"{error.value}: "
    return ConfigError("CHECKPOINT", source, f"{place}{error.explanation}")


def _export(checkpoints: Sequence[Path], arguments: argparse.Namespace) -> int:
    """Write the checkpoints in the format that the options ask for, and print what was written."""
    folder = checkpoints[-1]
    target = Path(arguments.file)
    if (folder / folders.KEPT_FILE).exists() and (arguments.universal or arguments.state):
        option, value = ("--universal", folder) if arguments.universal else ("--state", " ".join(arguments.state))
        why = f"remove it: {folder.name} is of a loop; its optimizers are in {folders.KEPT_FILE}, for torch.load"
        raise ConfigError(option, str(value), why)
    if (target / MANIFEST_FILE).exists() or (arguments.average and folders.named_as_checkpoints(target)):
        raise ConfigError("FILE", arguments.file, "is a checkpoint, or has some; name the output last")
    if arguments.universal:
        manifest = export.export_universal(folder, target)
        print(f"{len(manifest.whole_shapes)} parameters of step {manifest.step} with their state: {target}")
        return 0
    dtype = arguments.dtype and getattr(torch, arguments.dtype)
    with open_weights(checkpoints) as weights:
        if arguments.transformers:
            write_pretrained(weights, target, dtype)
            print(f"the model of {weights.title}: {target}")
        else:
            number = export.export_weights(weights, target, dtype, arguments.state)
            print(f"{number} tensors of {weights.title}, {target.stat().st_size:,} bytes: {target}")
    return 0
