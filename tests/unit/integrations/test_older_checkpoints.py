"""A run from a release that didn't follow its framework's rules resumes under them, and says so once."""

import json
import random
from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

import elaswave
from elaswave.config import Config
from elaswave.errors import ConfigError
from elaswave.integrations.catalogue import MESSAGES
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE
from elaswave.script.data.batches import Batches
from elaswave.script.legacy import corrections
from elaswave.script.loop.kind import LoopKind
from elaswave.state.checkpoint import folders

pytestmark = pytest.mark.filterwarnings("ignore")
lightning = Lazy("lightning")
elastic_lightning = Lazy("elaswave.integrations.lightning")
elastic_accelerate = Lazy("elaswave.integrations.accelerate")
elastic_transformers = Lazy("elaswave.integrations.transformers")
step_size = Lazy("elaswave.integrations.legacy.step_size")
datasets = Lazy("datasets")
stateful = Lazy("torchdata.stateful_dataloader")
NOTICE = "the checkpoint is of an earlier release"
DOUBT = "samples may be repeated or lost"
SAMPLES = [*range(24)]


@pytest.fixture(autouse=True)
def two_workers(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")


def in_order(batch):
    return DataLoader(SAMPLES, batch)


def fit(folder, resume=None, batch=2, loader_of=in_order, **options):
    """The samples that were trained, in their order; 6 steps are an epoch."""

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def training_step(self, x):
            batches[self.global_step, int(x[0])] = x.tolist()  # a batch is computed again if its scales don't fit
            return self.layer(x[:, None].float()).mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-3)

    batches = {}
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    options = {"strategy": elastic_lightning.NAME, "max_epochs": 3} | options
    trainer = lightning.Trainer(callbacks=saving, **quiet, **options)
    trainer.fit(Module(), loader_of(batch), ckpt_path=resume and folder / f"step={resume}.ckpt")
    return [sample for batch in batches.values() for sample in batch]


def make_older(path):
    checkpoint = torch.load(path)
    del checkpoint["loops"]["fit_loop"]["state_dict"]["combined_loader"][0]["position"][corrections.KEY]
    torch.save(checkpoint, path)


def test_lightning_ends_the_epoch_in_its_order_and_shuffles_the_next(tmp_path, capsys):
    assert fit(tmp_path, use_distributed_sampler=False) == 3 * SAMPLES
    make_older(tmp_path / "step=8.ckpt")
    trained = fit(tmp_path, resume=8)
    assert trained[:16] == SAMPLES[8:]
    assert trained[16:] != SAMPLES == sorted(trained[16:])
    assert capsys.readouterr().err.count(NOTICE) == 1

    (tmp_path / "step=9-v1.ckpt").replace(tmp_path / "step=9.ckpt")
    assert fit(tmp_path, resume=9) == trained[4:]
    assert NOTICE not in capsys.readouterr().err


def test_lightning_trains_all_later_epochs_although_they_have_fewer_steps(tmp_path, capsys):
    options = {"accumulate_grad_batches": 2, "use_distributed_sampler": False}
    fit(tmp_path, **options)  # as a limit of 4 was counted then: in steps, of which an epoch has 3
    make_older(tmp_path / "step=4.ckpt")
    assert fit(tmp_path, resume=4, limit_train_batches=4, **options) == SAMPLES[8:16] + SAMPLES[:16]
    assert "count a worker's batches" in capsys.readouterr().err


@pytest.mark.parametrize(("batch", "accumulate", "saved_step"), [(2, 1, 2), (1, 2, 3), (1, 1, 4)])
def test_lightning_keeps_the_steps_that_its_script_derived_from_a_world_size_of_one(
    batch, accumulate, saved_step, tmp_path, capsys
):
    fit(tmp_path, accumulate_grad_batches=2, use_distributed_sampler=False)
    make_older(tmp_path / f"step={saved_step}.ckpt")
    (tmp_path / f"step={saved_step + 1}.ckpt").unlink()
    (tmp_path / "step=9.ckpt").unlink()
    for step in (saved_step, saved_step + 1):
        trained = fit(tmp_path, step, batch, accumulate_grad_batches=accumulate, use_distributed_sampler=False)
        assert trained == (3 * SAMPLES)[8 * step :]
    assert (tmp_path / "step=9.ckpt").exists()
    assert not (tmp_path / "step=10.ckpt").exists()
    told = capsys.readouterr().err
    assert told.count("keeps its batch size of 2 and its accumulation of 2") == 1
    assert (DOUBT in told) == (saved_step < 3)


class Counting(IterableDataset):
    def __iter__(self):
        return iter(range(200))


def in_shards(batch):
    stream = datasets.Dataset.from_dict({"x": range(200)}).to_iterable_dataset(num_shards=2)
    return DataLoader(stream, batch, collate_fn=lambda rows: torch.tensor([row["x"] for row in rows]))


def with_state(batch):
    return stateful.StatefulDataLoader(Counting(), batch)


def by_batch_sampler(batch):
    return DataLoader(SAMPLES, batch_sampler=BatchSampler(SAMPLES, batch, drop_last=False))


@contextmanager
def earlier_release(revision=corrections.DATA):
    """It has read the streams of frameworks in lanes."""
    with_lanes = lambda *args, keeps_loader_order, **more: Batches(*args, **more)  # noqa: E731
    with (
        mock.patch.object(corrections, "NEWEST", revision),
        mock.patch("elaswave.script.loop.membership.entry.Batches", with_lanes),
    ):
        yield


def in_uneven_files(batch):
    tables = [datasets.Dataset.from_dict({"x": rows}) for rows in (range(20), range(20, 24))]
    read = lambda tables: (row for table in tables for row in table)  # noqa: E731
    stream = datasets.IterableDataset.from_generator(read, gen_kwargs={"tables": tables})
    return DataLoader(stream, batch, collate_fn=lambda rows: torch.tensor([row["x"] for row in rows]))


def test_a_new_run_gets_each_row_of_uneven_files_once_and_an_older_one_keeps_its_lanes(tmp_path, capsys):
    train = partial(fit, loader_of=in_uneven_files, max_steps=6)
    assert train(tmp_path / "new") == SAMPLES
    assert train(tmp_path / "new", resume=2) == SAMPLES[8:]
    assert "is read in lanes" not in capsys.readouterr().err
    with earlier_release(corrections.ZERO):
        older = train(tmp_path)
    assert sorted(older) == sorted([*range(12), *3 * SAMPLES[20:]])
    capsys.readouterr()
    assert train(tmp_path, resume=1) == older[4:]
    assert capsys.readouterr().err.count("This run keeps the order in which an earlier release has begun it") == 1
    (tmp_path / "step=3-v1.ckpt").replace(tmp_path / "step=3.ckpt")
    assert train(tmp_path, resume=3) == older[12:]


@pytest.fixture
def next_run(tmp_path, monkeypatch):
    """Gives the jobs from here on a later run folder."""
    folders = (tmp_path / f"runs/20250101-00000{number}-job" for number in range(10))

    def begin():
        folder = next(folders)
        folder.mkdir(parents=True)
        monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(folder))
        return folder

    return begin


@pytest.mark.parametrize(
    ("saved_step", "options"),
    [
        (1, {"max_epochs": 2}),
        (1, {"limit_train_batches": 0.5}),
        (4, {"limit_train_batches": 0.5}),
        (7, {"limit_train_batches": 8, "max_steps": 9}),
        (7, {"loader_of": by_batch_sampler, "max_steps": 9}),
        (9, {"loader_of": in_shards, "max_steps": 11}),
        (17, {"loader_of": in_shards, "max_steps": 19}),
        (9, {"loader_of": with_state, "max_steps": 11}),
    ],
)
def test_the_batch_size_is_found_by_events_limits_or_bookmarks(saved_step, options, next_run, tmp_path, capsys):
    train = partial(fit, tmp_path, use_distributed_sampler=False, **options)
    next_run()
    with earlier_release():
        whole = train()
    for batch in (1, 2):
        next_run()
        assert train(saved_step, batch) == whole[4 * saved_step :]
        told = capsys.readouterr().err
        assert ("keeps its batch size of 2" in told) == ("if you have changed these" in told) == (batch == 1)
        assert DOUBT not in told


@pytest.mark.parametrize(
    "options",
    [
        {"max_steps": 2},
        {"limit_train_batches": 2},
        {"loader_of": partial(DataLoader, Counting()), "max_steps": 2},
        {"loader_of": lambda batch: DataLoader(SAMPLES, batch_sampler=[*BatchSampler(range(8), batch, False)])},
    ],
)
def test_a_batch_size_that_has_left_no_trace_is_told_with_a_remedy_that_works(options, next_run, tmp_path, capsys):
    train = partial(fit, tmp_path, use_distributed_sampler=False, **options)
    next_run()
    with earlier_release():
        whole = train()
    next_run()
    train(1, batch=1)
    assert capsys.readouterr().err.count(f"{DOUBT}: stop, give it the undivided one") == 1
    next_run()
    assert train(1, batch=2) == whole[4:]


def test_the_events_of_a_run_with_other_weights_count_for_nothing(next_run, tmp_path, capsys):
    train = partial(fit, use_distributed_sampler=False, max_epochs=1)
    with earlier_release():
        train(tmp_path, batch=1)
        next_run()
        train(tmp_path / "other", batch=2)
    next_run()
    assert train(tmp_path, 1, batch=1) == SAMPLES[2:]
    assert DOUBT in capsys.readouterr().err


def test_no_other_batch_size_than_the_runs_is_taken_in_silence():
    draw = random.Random(0)
    certain = 0
    for _ in range(500):
        workers, accumulation = draw.randint(2, 4), draw.randint(1, 3)
        size = draw.randint(workers, 20)
        loader_of = partial(DataLoader, range(draw.randint(20, 900)), drop_last=draw.random() < 0.5)
        steps = [*BatchSampler(range(len(loader_of(size))), workers * accumulation, drop_last=False)]
        limit = draw.choice([1.0, draw.randint(1, 9)])
        steps = steps[:limit] if isinstance(limit, int) else steps
        places = [(epoch, batches[-1] + 1) for epoch in range(3) for batches in steps]
        step, place = draw.choice([*enumerate(places, start=1)])
        run = step_size.StoredRun(
            position={"step": step, "place": place},
            workers=workers,
            accumulation=accumulation,
            limits=step_size.LoopLimits(of_epoch=limit, epochs=3),
            planned_steps=draw.choice([None, len(places)]),
        )
        asked = draw.choice([size, size // workers, -(-size // workers)])
        sizes = step_size.possible_sizes(loader_of(asked), run, workers)
        assert size in sizes, run
        assert sizes == [size] or DOUBT in step_size.doubt_about(sizes, asked)
        certain += sizes == [size]
    assert certain > 200


def test_a_checkpoint_of_the_job_itself_names_its_batch_size_and_never_falls_back(next_run, capsys):
    def train(batch, accumulate=2, **checkpoint):
        folder = next_run()
        torch.manual_seed(0)
        model = nn.Linear(1, 1)
        parts = model, torch.optim.SGD(model.parameters()), DataLoader(torch.randn(48, 1), batch, shuffle=True)
        with elaswave.join(Config(checkpoint=checkpoint)) as job:
            accelerator = elastic_accelerate.Accelerator(gradient_accumulation_steps=accumulate, cpu=True, job=job)
            model, optimizer, loader = accelerator.prepare(*parts)
            for x in loader:
                accelerator.backward(model(x).mean())
                optimizer.step()
                optimizer.zero_grad()
        return folder, model.weight.item()

    with earlier_release():
        folder, weight = train(4, every_steps=2)
    path = str(folder / "checkpoints/step-00000002")
    refused = {
        "give the loader 4": {"resume": path},
        "with other data": {"resume": "auto", "folder": str(folder / "checkpoints")},
        "mistyped": {"resume": str(folder / "mistyped")},
    }
    for why, checkpoint in refused.items():
        with pytest.raises(ConfigError, match=why):
            train(2, **checkpoint)
        assert folders.may_resume(checkpoint["resume"], checkpoint.get("folder", ""), None)
    assert not folders.may_resume("auto", str(folder / "mistyped"), None)
    capsys.readouterr()
    assert train(4, resume=path)[1] == weight
    assert "undivided" not in capsys.readouterr().err
    train(4, accumulate=1, resume=path)
    assert "a step has 2 batches, and had 4" in capsys.readouterr().err
    train(2, resume="auto")
    assert "give the loader 4" in capsys.readouterr().err


@pytest.mark.parametrize("framework", ["accelerate", "fabric"])
@pytest.mark.parametrize(("batch", "accumulate"), [(2, 1), (1, 2)])
def test_a_scripts_own_loop_keeps_them_too(framework, batch, accumulate, tmp_path, capsys):
    def train_epoch(batch, accumulate, source, target, *, counts=False):
        torch.manual_seed(0)
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = DataLoader(torch.linspace(-1, 2, 22)[:, None], batch, shuffle=True)
        with elaswave.join() as job:
            if framework == "accelerate":
                runner = elastic_accelerate.Accelerator(gradient_accumulation_steps=accumulate, cpu=True, job=job)
                model, optimizer, loader = runner.prepare(model, optimizer, loader)
                load, save = runner.load_state, runner.save_state
            else:
                runner = lightning.Fabric(accelerator="cpu", strategy=elastic_lightning.FabricStrategy(accumulate, job))
                model, optimizer = runner.setup(model, optimizer)
                loader = runner.setup_dataloaders(loader)
                load, save = (partial(method, state={"model": model}) for method in (runner.load, runner.save))
            assert not counts or len(loader)
            if source:
                load(tmp_path / source)
            for x in loader:
                runner.backward(model(x).square().mean())
                optimizer.step()
                optimizer.zero_grad()
            save(tmp_path / target)
        return model.weight.item()

    with earlier_release():
        train_epoch(2, 2, None, "older")
    expected = [train_epoch(2, 2, "older", "next"), train_epoch(2, 2, "next", "last")]
    assert [train_epoch(batch, accumulate, *names) for names in (("older", "next"), ("next", "last"))] == expected
    assert capsys.readouterr().err.count("keeps its batch size of 2 and its accumulation of 2") == 1
    if batch == 1:
        with pytest.raises(ConfigError, match="give it 2 to resume"):
            train_epoch(batch, accumulate, "older", "next", counts=True)


@pytest.mark.parametrize("revision", [corrections.DATA, corrections.WORLD, corrections.ZERO])
def test_only_an_older_run_with_zero_is_told_of_its_rules(revision):
    saved = corrections.marks(0) | {corrections.REVISION_KEY: revision}
    assert ("DeepSpeed" in corrections.Corrections().notice_for(saved, LoopKind(), has_zero=True)) == (
        revision < corrections.ZERO
    )
    assert not corrections.Corrections().notice_for(saved, LoopKind(), has_zero=False)


@pytest.mark.parametrize("revision", [corrections.SET_EPOCH, corrections.EVALUATIONS])
@pytest.mark.parametrize(("workers", "evaluates"), [(2, True), (2, False), (1, True)])
def test_only_an_older_run_that_evaluates_on_several_ranks_is_told_of_other_numbers(revision, workers, evaluates):
    saved = corrections.marks(0) | {corrections.REVISION_KEY: revision}
    notice = corrections.Corrections(evaluates=evaluates).notice_for(
        saved, LoopKind(world_size=workers), has_zero=False
    )
    assert ("best one so far" in notice) == (revision < corrections.EVALUATIONS and evaluates and workers > 1)


@pytest.mark.parametrize("revision", [corrections.COLLECTIVES, corrections.PARALLEL_MODE, corrections.VALIDATIONS])
@pytest.mark.parametrize("applies", [False, True])
def test_only_an_older_run_that_is_concerned_is_told_of_the_parallel_mode_and_of_validations(revision, applies):
    saved = corrections.marks(0) | {corrections.REVISION_KEY: revision}
    rules = corrections.Corrections(has_told_mode=applies, validates=applies)
    notice = rules.notice_for(saved, LoopKind(world_size=2), has_zero=False)
    assert (MESSAGES["tells mode"] in notice) == (applies and revision < corrections.PARALLEL_MODE)
    assert (corrections.VALIDATES_BY_RANKS in notice) == (applies and revision < corrections.VALIDATIONS)


def test_a_validation_within_a_step_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="use a multiple of accumulate_grad_batches, 2"):
        fit(tmp_path, accumulate_grad_batches=2, val_check_interval=3)


@pytest.mark.parametrize(("accumulate", "is_told"), [(4, True), (3, False)])
def test_accelerate_tells_only_of_a_rule_that_concerns_the_script(accumulate, is_told, tmp_path, capsys):
    for resumes in (False, True):
        accelerator = elastic_accelerate.Accelerator(gradient_accumulation_steps=accumulate, cpu=True)
        model = nn.Linear(1, 1)
        parts = model, torch.optim.SGD(model.parameters()), DataLoader(torch.ones(24, 1), 2)
        model, optimizer, loader = accelerator.prepare(*parts)
        if resumes:
            saved = json.loads((tmp_path / "state/elaswave.json").read_text())
            del saved[corrections.KEY]
            (tmp_path / "state/elaswave.json").write_text(json.dumps(saved))
            accelerator.load_state(tmp_path / "state")
        for _ in range(2):
            for x in loader:
                accelerator.backward(model(x).mean())
                optimizer.step()
        accelerator.save_state(tmp_path / "state")
        accelerator.end_training()
    told = capsys.readouterr().err
    assert told.count(NOTICE) == told.count("next, zip or islice") == 1
    assert "a world size of 2" in told
    assert ("shorter last step" in told) == is_told


@pytest.mark.parametrize(("divided", "saved_step"), [("accumulation", 2), ("accumulation", 4), ("batch", 5)])
def test_a_trainer_keeps_the_steps_that_its_script_derived_from_a_world_size_of_one(
    divided, saved_step, tmp_path, capsys
):
    class Model(nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    def train(world_size, resume=None):
        torch.manual_seed(0)
        sizes = {"batch": 2, "accumulation": 2} | {divided: 2 // world_size}
        arguments = elastic_transformers.TrainingArguments(
            str(tmp_path),
            per_device_train_batch_size=sizes["batch"],
            gradient_accumulation_steps=sizes["accumulation"],
            learning_rate=0.1,
            save_steps=1,
            use_cpu=True,
        )
        trainer = elastic_transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"x": [x]} for x in rows])
        trainer.train(resume and str(tmp_path / f"checkpoint-{resume}"))
        return trainer.state.global_step, trainer.model.weight.item()

    rows = torch.linspace(-1, 2, 22).tolist()
    expected = train(world_size=1)
    path = tmp_path / f"checkpoint-{saved_step}/trainer_state.json"
    state = json.loads(path.read_text())
    del state["stateful_callbacks"]["Scales"]["attributes"]["position"][corrections.REVISION_KEY]
    path.write_text(json.dumps(state))
    assert train(world_size=2, resume=saved_step) == expected
    assert "keeps its batch size of 2 and its accumulation of 2" in capsys.readouterr().err
    assert train(world_size=2, resume=saved_step + 1) == expected
    assert NOTICE not in capsys.readouterr().err
