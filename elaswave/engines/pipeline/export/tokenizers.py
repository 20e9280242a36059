"""The tokenizer of an export, and the tokens at which its model stops."""

from pathlib import Path
from typing import Any

from elaswave.config import Model
from elaswave.engines.pipeline.data.chats import end_of_turn_ids
from elaswave.engines.pipeline.models import hub
from elaswave.engines.pipeline.models.huggingface import import_transformers
from elaswave.engines.pipeline.models.tokenizer import load_with_settings


def find_tokenizer(source: str, file: str) -> Any:
    """Load the tokenizer of `data.tokenizer`, or else the one that came with the model; None if there is neither."""
    transformers = import_transformers()
    if file and Path(file).resolve() != (Path(source) / hub.TOKENIZER_FILE).resolve():
        return load_with_settings(file) if Path(file).is_file() else None
    names = hub.fetch_exported_files(Model(path=source)) if source else ()
    return transformers.AutoTokenizer.from_pretrained(source) if set(names) & set(hub.TOKENIZER_FILES) else None


def stops_of(model: Any) -> list[int]:
    known = model.generation_config.eos_token_id
    return known if isinstance(known, list) else [] if known is None else [known]


def stop_at_end_of_turn(model: Any, tokenizer: Any) -> None:
    """Let a model also stop at the tokens with which its chat template ends an answer."""
    stops = stops_of(model)
    if missing := [token for token in end_of_turn_ids(tokenizer) if token not in stops]:
        model.generation_config.eos_token_id = [*stops, *missing]


def agree_on_end_of_text(model: Any, tokenizer: Any) -> None:
    """Let a config's model stop at the token that has ended its documents, and let the tokenizer name that token."""
    stops = stops_of(model)
    if tokenizer.eos_token_id is None:
        tokenizer.eos_token = tokenizer.convert_ids_to_tokens(stops[0]) if stops else None
    elif tokenizer.eos_token_id not in stops:
        still_special = [stop for stop in stops if stop in tokenizer.added_tokens_decoder]  # others are now text
        model.generation_config.eos_token_id = [tokenizer.eos_token_id, *still_special]
        model.config.get_text_config().eos_token_id = tokenizer.eos_token_id
