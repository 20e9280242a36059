"""A checkpoint has the names of secrets, and a resumed script gets its own values for them."""

import gzip
import os
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.base import redaction
from elaswave.base.device import CPU
from elaswave.cli.main import main
from elaswave.errors import ConfigError
from elaswave.script.once_store import OnceStore, Span
from elaswave.script.replay import journal
from elaswave.script.variables.capture import records
from elaswave.state.checkpoint.manifests import read_manifest

OLD, NEW = "madeUp-4711", 'a "new" one\\'


def begin_anew(token: str = "") -> None:
    """Forget all secrets, as a new process does, and give it this one."""
    redaction._met.clear()
    journal._named_secrets.clear()
    redaction._known.cache_clear()
    os.environ["HF_TOKEN"] = token


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch, torch_as_before):
    monkeypatch.chdir(tmp_path)
    begin_anew(OLD)


def config(folder: str, steps: int, *words: str):
    saving = [f"--checkpoint.folder={folder}", "--checkpoint.every_steps=2", f"--training.steps={steps}"]
    return ew.load_config(None, ["--run.progress=false", *saving, *words])


def uses_of(token: str) -> list[object]:
    return [token, {"Authorization": f"Bearer {token}", token: 1}, token.encode()]


def loop(folder: str, steps: int, *words: str) -> list[object]:
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    kept = {}
    with ew.join(config(folder, steps, *words)) as job:
        job.keep(model, optimizer, kept)
        for step in job.steps(DataLoader(TensorDataset(torch.ones(8, 1)), 2), steps=steps):
            for (x,) in step:
                model(x).square().mean().backward()
            optimizer.step()
            if step.number == 2:
                uses = uses_of(job.on_main(lambda: os.environ["HF_TOKEN"]))
                kept["token"] = uses[0]
    assert kept["token"] == uses[0]
    return uses


def pipeline(folder: str, steps: int, *words: str) -> list[object]:
    torch.manual_seed(0)
    layer = nn.Linear(1, 1)
    with ew.join(config(folder, steps, *words)) as job:
        model = job.pipeline([layer], TensorDataset(torch.ones(8, 1), torch.ones(8, 1)), loss=nn.MSELoss())
        optimizer = job.shard(torch.optim.SGD(layer.parameters(), lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                if attempt.step == 2:
                    uses = uses_of(os.environ["HF_TOKEN"])
    return uses


def contents(folder: str) -> bytes:
    """Return the bytes of all files in a folder, and those of the journals in them."""
    data = b"".join(path.read_bytes() for path in Path(folder).rglob("*") if path.is_file())
    for state in map(torch.load, Path(folder).rglob("kept.pt")):
        data += gzip.decompress(torch.cat([state["journal"], state["journal_index"]["skipped"]]).numpy().tobytes())
    return data


@pytest.mark.parametrize("train", [loop, pipeline])
def test_a_scripts_variables_have_the_secret_of_the_resumed_run_and_no_file_has_any(train):
    assert train("first", 4) == uses_of(OLD)
    stored = contents("first")
    assert b"[elaswave-secret:HF_TOKEN]" in stored
    assert OLD.encode() not in stored
    assert OLD.encode().hex().encode() not in stored
    begin_anew()
    assert main(["export", "first", "weights.safetensors"]) == 0
    assert Path("weights.safetensors").stat().st_mode == Path("first/step-00000004/elaswave.json").stat().st_mode
    with pytest.raises(ConfigError, match=r"secret = 'HF_TOKEN'.*Set that environment variable"):
        train("lacking", 6, "--checkpoint.resume=first")
    begin_anew(NEW)
    assert train("second", 6, "--checkpoint.resume=first") == uses_of(NEW)


def test_a_stored_config_is_whole_for_a_run_that_has_the_secret():
    pipeline("first", 2, f"--run.name={OLD}")
    assert OLD.encode() not in contents("first")
    assert read_manifest(Path("first/step-00000002")).setting("run", "name") == OLD


def test_a_new_worker_reads_a_journal_although_its_host_lacks_the_secret():
    written = journal.Journal()
    written.write([OLD])
    excerpt = written.excerpt(0, 1, journal.Skip.of(0, 1, [OLD]))
    begin_anew()
    received = journal.Journal()
    received.extend(0, excerpt)
    assert received.read() == received.skip_at(0).content == [OLD]


def test_the_variables_of_a_rank_lose_the_secret_in_their_texts_and_keep_the_bytes_of_their_arrays():
    changes = {
        "header": records.Change('["a"]', False, '["list"]', 1, {0: records.text_of(f"Bearer {OLD}")}),
        "array": records.Change('["b"]', False, '["tensor"]', data=OLD.encode()),
    }
    stored = records.without_secrets(records.as_tensor(records.message_of(changes, ())))
    assert records.as_bytes(stored).count(OLD.encode()) == 1
    begin_anew(NEW)
    restored = records.values_of(records.as_bytes(records.with_secrets(stored))).records
    assert records.value_of(restored["header"].entries[0]) == f"Bearer {NEW}"
    assert restored["array"].data == OLD.encode()


def test_an_answer_of_a_server_is_private_in_the_run_and_has_no_secret_in_a_checkpoint():
    store = OnceStore(Path("run"))
    assert store.get("a", Span(1, 4), 1, lambda: [OLD], CPU) == [OLD]
    assert [path.stat().st_mode & 0o077 for path in Path("run").rglob("a")] == [0]
    store.save(2, Path("saved"))
    assert OLD.encode() not in contents("saved")
    begin_anew(NEW)
    assert OnceStore(None).get("a", Span(1, 4), 3, list, CPU, Path("saved")) == [NEW]
