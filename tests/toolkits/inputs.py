"""Writes a tiny model and synthetic data into the working directory. It runs in a toolkit's environment."""

import json
import shutil
import string
import sys
from pathlib import Path

import numpy as np

RANDOM = np.random.default_rng(0)


def text() -> None:
    """A language model that reads bytes, and sums to learn."""
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import Qwen2Config, Qwen2ForCausalLM, Qwen2Tokenizer

    tokenizer = Qwen2Tokenizer(vocab={byte: i for i, byte in enumerate(sorted(ByteLevel.alphabet()))}, merges=[])
    tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
    tokenizer.save_pretrained("model")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    Qwen2ForCausalLM(Qwen2Config(vocab_size=len(tokenizer), num_hidden_layers=2, **sizes)).save_pretrained("model")
    pairs = RANDOM.integers(1000, size=(128, 2))
    rows = ({"instruction": f"Add {a} and {b}.", "input": "", "output": f"It is {a + b}."} for a, b in pairs)
    Path("data").mkdir()
    Path("data/sums.jsonl").write_text("\n".join(map(json.dumps, rows)))
    Path("data/dataset_info.json").write_text(json.dumps({"sums": {"file_name": "sums.jsonl"}}))


def episodes() -> None:
    """States and actions of a robot without a camera."""
    from lerobot.datasets.lerobot_dataset import LeRobotDataset

    names = "observation.state", "observation.environment_state", "action"
    features = {name: {"dtype": "float32", "shape": (2,), "names": ["x", "y"]} for name in names}
    dataset = LeRobotDataset.create("local/tiny", fps=10, features=features, root="data", use_videos=False)
    for _ in range(2):
        for _ in range(39):
            dataset.add_frame({"task": "push", **{name: RANDOM.random(2, np.float32) for name in names}})
        dataset.save_episode()
    dataset.finalize()


def speech() -> None:
    """Noise with transcripts. F5-TTS finds data and checkpoints relative to its source, so that is copied here."""
    import f5_tts
    import soundfile
    from datasets import Dataset

    shutil.copytree(f5_tts.__path__[0], "src/f5_tts")
    # It has no option for a seed, without which no two runs can be compared.
    Path("src/f5_tts/__init__.py").write_text("import accelerate\n\naccelerate.utils.set_seed(0)\n")
    folder = Path("data/tiny_char")
    folder.mkdir(parents=True)
    durations = RANDOM.uniform(0.4, 0.6, 16).tolist()
    paths = [f"{folder}/{i}.wav" for i in range(len(durations))]
    for path, duration in zip(paths, durations, strict=True):
        soundfile.write(path, RANDOM.uniform(-0.5, 0.5, int(24_000 * duration)), 24_000)
    texts = ["".join(RANDOM.choice([*string.ascii_lowercase], 8)) for _ in paths]
    Dataset.from_dict({"audio_path": paths, "text": texts, "duration": durations}).save_to_disk(folder / "raw")
    (folder / "duration.json").write_text(json.dumps({"duration": durations}))
    (folder / "vocab.txt").write_text("".join(f"{letter}\n" for letter in " " + string.ascii_lowercase))


def passages() -> None:
    """An encoder that reads letters, and queries with passages that fit or don't."""
    from transformers import BertConfig, BertModel, BertTokenizer

    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *string.ascii_lowercase]
    BertTokenizer(vocab={token: i for i, token in enumerate(tokens)}).save_pretrained("model")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    BertModel(BertConfig(vocab_size=len(tokens), num_hidden_layers=1, **sizes)).save_pretrained("model")
    texts = (map(" ".join, row) for row in RANDOM.choice([*string.ascii_lowercase], (64, 5, 6)))
    rows = ({"query": query, "pos": [fitting], "neg": others} for query, fitting, *others in texts)
    Path("data.jsonl").write_text("\n".join(map(json.dumps, rows)))


def series() -> None:
    """Random walks, a row for each value."""
    walks = RANDOM.normal(size=(16, 60)).cumsum(axis=1)
    rows = (f"{name},{time},{value}\n" for (name, time), value in np.ndenumerate(walks))
    Path("data.csv").write_text("unique_id,ds,y\n" + "".join(rows))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
