"""`elaswave export`: writes a checkpoint's weights as a safetensors file, for transformers, or for DeepSpeed."""

import argparse
from collections.abc import Sequence
from pathlib import Path

from elaswave.cli.arguments import Parser
from elaswave.errors import ConfigError
from elaswave.run.run_folder import find_run
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import refuse_damaged
from elaswave.state.checkpoint.manifests import RESUME_SETTING, read_manifest
lazy from elaswave.engines.pipeline.export import export_pretrained
lazy from elaswave.state.checkpoint import export, kept_file  # import torch only after checking the arguments


def run(argv: Sequence[str]) -> int:
    about = "Write the parameters of a checkpoint as one safetensors file."
    parser = Parser("export", about)
    parser.add_argument("checkpoint", metavar="CHECKPOINT", help="a run, for its newest one; or runs/.../step-00000040")
    parser.add_argument("file", metavar="FILE", help="output file, such as model.safetensors")
    parser.add_argument("--state", nargs="+", default=(), metavar="NAME", help="also optimizer state: importance, ...")
    about = "write a universal checkpoint of DeepSpeed into the folder FILE"
    parser.add_argument("--universal", action="store_true", help=about)
    about = "write the folder FILE for from_pretrained: a pipeline's model of transformers, with config and tokenizer"
    parser.add_argument("--transformers", action="store_true", help=about)
    arguments = parser.parse_args(list(argv))
    if arguments.transformers and (arguments.universal or arguments.state):
        raise ConfigError("--transformers", True, "use it without --universal and --state")
    if arguments.universal and arguments.state:
        raise ConfigError("--state", " ".join(arguments.state), "remove it: --universal writes the whole state")
    try:
        return _export(arguments)
    except ConfigError as error:
        if error.key not in (RESUME_SETTING, "run"):
            raise
        place = "" if str(error.value) == arguments.checkpoint else f"{error.value}: "
        raise ConfigError("CHECKPOINT", arguments.checkpoint, f"{place}{error.explanation}") from error
    except OSError as error:
        raise ConfigError("FILE", arguments.file, f"cannot be written: {error.strerror or error}") from error


def _export(arguments: argparse.Namespace) -> int:
    """Find the checkpoint, write it in the format that the options ask for, and print what was written."""
    source = arguments.checkpoint
    target = Path(arguments.file)
    is_name = "/" not in source and not Path(source).exists()
    folder = folders.resolve(str(find_run(source)) if is_name else source)
    refuse_damaged(folder)
    is_loop = (folder / folders.KEPT_FILE).exists()
    if is_loop and (arguments.universal or arguments.state):
        option, value = ("--universal", folder) if arguments.universal else ("--state", " ".join(arguments.state))
        why = f"remove it: {folder.name} is of a loop; its optimizers are in {folders.KEPT_FILE}, for torch.load"
        raise ConfigError(option, str(value), why)
    if arguments.transformers:
        print(f"the model of step {export_pretrained(folder, target).step}: {target}")
        return 0
    if arguments.universal:
        manifest = export.export_universal(folder, target)
        print(f"{len(manifest.whole_shapes)} parameters of step {manifest.step} with their state: {target}")
        return 0
    if is_loop:
        manifest = read_manifest(folder)
        tensors = kept_file.weights_in(folder)
        export.write_safetensors(target, tensors, manifest)
        number = len(tensors)
    else:
        manifest = export.export(folder, target, arguments.state)
        number = len(manifest.whole_shapes)
    print(f"{number} tensors of step {manifest.step}, {target.stat().st_size:,} bytes: {target}")
    return 0
