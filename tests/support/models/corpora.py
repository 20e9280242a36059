"""Small tokenizers, models and files of tokens, in the formats of their usual writers."""

import json
import re
import struct
from pathlib import Path

import numpy as np

from elaswave.config import Config
from elaswave.engines.pipeline.data.dataset import split_data

END = "<|end|>"
SUMMARY = re.compile(r": (trains|holds out) [\d,]+ tokens of ")
CHAT_TEMPLATE = (
    "{% for message in messages %}<|turn|>{{ message.role }}\n{{ message.content }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>assistant\n{% endif %}"
)


def write_tokenizer(folder: Path, template: str = CHAT_TEMPLATE):
    """Save a tokenizer of bytes that, like GPT-2's, has an end of text and doesn't append it. Returns it."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([END, "<|turn|>"])
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": END}))
    if template:
        (folder / "chat_template.jinja").write_text(template)
    return tokenizer


def write_llama(folder: Path, **changes):
    """Save the config of a tiny Llama for `write_tokenizer`, without weights."""
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    settings = {"model_type": "llama", "vocab_size": 258, "eos_token_id": 256, "initializer_range": 0.3, **sizes}
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(settings | changes))


def write_rows(file: Path, rows) -> Path:
    file.parent.mkdir(exist_ok=True, parents=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def write_megatron(prefix: Path, documents, dtype) -> None:
    """Write what `IndexedDatasetBuilder` of megatron-core does."""
    lengths = np.array([len(document) for document in documents], np.int32)
    starts = (np.cumsum(lengths, dtype=np.int64) - lengths) * np.dtype(dtype).itemsize
    code = {"int32": 4, "int64": 5, "uint16": 8}[dtype]
    header = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, code, len(lengths), len(lengths) + 1)
    arrays = (lengths, starts, np.arange(len(lengths) + 1, dtype=np.int64))
    Path(f"{prefix}.idx").write_bytes(header + b"".join(array.tobytes() for array in arrays))
    np.concatenate(documents).astype(dtype).tofile(f"{prefix}.bin")


def write_llm_c(file: Path, tokens, dtype) -> None:
    """Write what `write_datafile` of llm.c does."""
    header = np.zeros(256, np.int32)
    header[:3] = (*{"uint16": (20240520, 1), "uint32": (20240801, 7)}[dtype], len(tokens))
    file.write_bytes(header.tobytes() + np.asarray(tokens, dtype).tobytes())


def write_datatrove(file: Path, documents, dtype) -> None:
    """Write what `TokenizedFile` of datatrove does."""
    ends = np.cumsum([len(document) for document in documents], dtype=np.uint64)
    np.concatenate(documents).astype(dtype).tofile(file)
    ends.tofile(f"{file}.index")
    Path(f"{file}.metadata").write_text(f"a tokenizer|{np.dtype(dtype).itemsize}\n{ends[-1]}\n{ends[-1]} T")


def config_of(source: str, path="", *, length=4, model=None, batch=1, **data) -> Config:
    model = {"sequence_length": length, **(model or {"vocabulary": 1 << 18})}
    data = {"source": source, "path": str(path)} | {k: str(v) if isinstance(v, Path) else v for k, v in data.items()}
    training = {"train_batch_size": batch, "micro_batch_size": 1}
    return Config.model_validate({"model": model, "data": data, "training": training})


def stream_of(dataset) -> list[int]:
    """Return the tokens of all samples, each once."""
    samples = [dataset.sample(index).tolist() for index in range(len(dataset))]
    return [token for sample in samples for token in sample[:-1]] + samples[-1][-1:]


def opened(config: Config):
    """Return a config's samples to train on, its held-out sets, and the lines told besides each source's summary."""
    lines = []
    return *split_data(config, lines.append), [line for line in lines if not SUMMARY.search(line)]
