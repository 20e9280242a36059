"""Which older checkpoints a new one supersedes."""

from dataclasses import replace

import pytest
from support.checkpoint_parts import part_of

from elaswave.config import from_mapping
from elaswave.state.checkpoint import folders, pruning
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, SEED_SETTING

CONFIG = from_mapping({"data": {"source": "tokens", "path": "corpora/web.bin"}})
OLDER = replace(
    part_of(0, step=4).manifest,
    config=CONFIG.model_dump(mode="json"),
    corpus="web",
    made={"optimizer.lr": "0.1", SEED_SETTING: "1"},
    code={"script": "a", "model": "b"},
)


@pytest.mark.parametrize(
    ("changes", "continues"),
    [
        ({}, True),
        ({"step": 4}, False),
        ({"corpus": "code"}, False),
        ({"config": from_mapping({"training": {"seed": 99}}).model_dump(mode="json")}, False),
        ({"made": {"optimizer.lr": "0.2"}}, False),
        ({"made": {"optimizer.eps": "0.2", SEED_SETTING: "2"}}, True),
        ({"code": {"script": "edited", "model": "b"}}, False),
        ({"code": {"script": "a"}}, True),
    ],
)
def test_a_later_step_continues_a_training_unless_something_known_differs(changes, continues):
    assert replace(OLDER, **{"step": 5} | changes).continues(OLDER) == continues


def test_data_is_known_by_its_identity_or_by_the_names_that_a_migration_has_noted():
    assert OLDER.has_data("web", CONFIG)
    assert not OLDER.has_data("code", CONFIG)
    assert replace(OLDER, corpus_files=("tokens", "web.bin")).has_data("code", CONFIG)


def save(run, step, continues, **changes):
    folder = folders.path_of_step(run / folders.SUBFOLDER, step)
    folder.mkdir(parents=True)
    (folder / MANIFEST_FILE).write_text(replace(OLDER, step=step, run=run.name, **changes).to_json())
    (run / pruning.CONTINUES_FILE).write_text(continues.name)
    return folder


def test_a_run_that_names_a_later_one_as_its_origin_prunes_nothing_there(tmp_path):
    first, second = (tmp_path / f"2026010{day}-000000-a" for day in (1, 2))
    of_second = save(second, 2, continues=tmp_path / "20250101-000000-a")
    pruning.prune(save(first, 8, continues=second), keep=1)
    assert of_second.exists()


def test_a_run_that_names_itself_as_its_origin_keeps_its_newest_checkpoints(tmp_path):
    run = tmp_path / "20260101-000000-a"
    saved = [save(run, step, continues=run) for step in (2, 4, 6)]
    pruning.prune(saved[-1], keep=2)
    assert [folder.exists() for folder in saved] == [False, True, True]


def test_milestones_and_checkpoints_with_an_unreadable_manifest_stay(tmp_path):
    run = tmp_path / "20260101-000000-a"
    saved = [save(run, step, continues=run, is_milestone=step == 2) for step in (2, 4, 6, 8)]
    (saved[1] / MANIFEST_FILE).write_text("{")
    pruning.prune(saved[-1], keep=1)
    assert [folder.exists() for folder in saved] == [True, True, False, True]


@pytest.mark.parametrize(("count", "spared"), [(0, []), (1, [20, 22]), (2, [16, 20, 22]), (3, [8, 16, 20, 22])])
def test_rollback_points_lie_at_doubling_distances(count, spared):
    assert [step for step in range(1, 45) if pruning.is_rollback_point(step, 46, 2, count)] == [2 * n for n in spared]
