"""What earlier releases have stored opens in today's form."""

import importlib.util
import io
import json
import pickle
import re
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.models.corpora import config_of

import elaswave
from elaswave.config import Config
from elaswave.continual.classp import CLASSP
from elaswave.core.identity import option_texts
from elaswave.core.same_training import changed_settings
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import migrate
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest, check_manifest, read_manifest

STORED = Path(__file__).parents[3] / "compat/stored"
ROWS = config_of("datasets", "here/rows.jsonl")


def stored(folder: Path, config: Config, *, release: str | None = None, **data: object) -> Manifest:
    """Write a manifest as a pipeline of a `release` did, which is empty before 0.6.0, and read it back."""
    settings = config.model_dump(mode="json")
    settings["data"] |= data
    empty = {"scalars": {}, "shapes": {}, "versions": {}}
    values = json.loads(Manifest(step=1, digest="0", num_parts=1, config=settings, corpus="then", **empty).to_json())
    if release is not None:
        del values[migrate.REVISION_KEY]
        values["release"] = release
    (folder / MANIFEST_FILE).write_text(json.dumps(values))
    return read_manifest(folder)


@pytest.mark.parametrize("path", sorted(STORED.glob(f"**/step-*/{MANIFEST_FILE}")), ids=lambda path: path.parts[-3])
def test_a_stored_manifest_has_only_todays_settings_and_a_warning(path):
    manifest = read_manifest(path.parent)
    for section, settings in Config().model_dump().items():
        assert manifest.config.get(section, {}).keys() <= settings.keys()
    is_of_this_release = path.parts[-3].startswith(
        ("groups_", "life_", "muon_", "steered_", "changing_5d", "changing_python")
    )
    assert ("differs from here on" in migrate.warning(manifest.rules)) != is_of_this_release


def test_a_checkpoint_of_this_release_has_no_warning(tmp_path):
    assert migrate.warning(stored(tmp_path, ROWS).rules) == ""
    assert migrate.loop_warning(migrate.marks(), world_size=2) == ""


@pytest.mark.parametrize("old", [{"release": ""}, *({"release": "0.6.0", "legacy": x} for x in (True, False))])
def test_data_whose_tokens_were_corrected_is_known_by_the_names_of_its_files(old, tmp_path):
    manifest = stored(tmp_path, ROWS, **old)
    assert manifest.has_data("now", config_of("datasets", "moved/rows.jsonl"))
    assert not manifest.has_data("now", config_of("datasets", "here/other.jsonl"))
    assert check_manifest(manifest, ROWS, tmp_path) == ()


@pytest.mark.parametrize(
    ("config", "written"),
    [(ROWS, {}), (config_of("tokens", "a.bin"), {"release": "0.6.0", "legacy": False}), (Config(), {"release": ""})],
)
def test_all_other_data_is_known_by_its_digest(config, written, tmp_path):
    manifest = stored(tmp_path, config, **written)
    assert manifest.has_data("then", config)
    assert not manifest.has_data("now", config)


def test_auto_finds_a_run_of_earlier_readers_and_leaves_its_files_to_the_resume(tmp_path):
    stored(tmp_path, ROWS)
    values = json.loads((tmp_path / MANIFEST_FILE).read_text())
    del values["readers"]
    (tmp_path / MANIFEST_FILE).write_text(json.dumps(values))
    manifest = read_manifest(tmp_path)
    assert manifest.has_data("now", ROWS)
    assert not manifest.has_corpus("now", ROWS)
    assert not manifest.has_data("now", config_of("datasets", "here/other.jsonl"))


@pytest.mark.parametrize("config", [None, [], {"data": 1}, {"data": {"source": "text"}}])
def test_a_malformed_config_in_a_manifest_is_refused_in_words(config, tmp_path):
    (tmp_path / MANIFEST_FILE).write_text(json.dumps({"format": 1, "config": config}))
    with pytest.raises(ConfigError, match="cannot be used"):
        read_manifest(tmp_path)


@pytest.mark.parametrize("old", migrate.MOVED)
def test_an_old_name_leads_to_a_module_that_exists(old):
    assert importlib.util.find_spec(migrate.new_name(old)) is not None


def test_the_longest_moved_package_decides_and_other_names_stay():
    assert migrate.new_name("elaswave.optim.classp.CLASSP") == "elaswave.continual.classp.CLASSP"
    assert migrate.new_name("elaswave.runtime.build") == "elaswave.engines.pipeline.build"
    assert migrate.new_name("elaswave.optimal") == "elaswave.optimal"


def test_torch_opens_a_file_that_names_a_moved_module():
    saved, old = io.BytesIO(), io.BytesIO()
    torch.save(CLASSP, saved)
    with zipfile.ZipFile(saved) as source, zipfile.ZipFile(old, "w") as target:
        for name in source.namelist():
            target.writestr(name, source.read(name).replace(b"elaswave.continual.classp", b"elaswave.optim.classp"))
    old.seek(0)
    assert torch.load(old, pickle_module=migrate, weights_only=False) is CLASSP


def test_a_checkpoint_is_of_the_same_training_although_its_optimizer_has_moved():
    member = SimpleNamespace(config=Config())
    manifest = SimpleNamespace(made={"optimizer.class": "elaswave.lab.continual.classp.CLASSP"}, setting=lambda *_: 7)
    assert not changed_settings(member, manifest, option_texts(CLASSP([torch.zeros(1)])))
    assert changed_settings(member, manifest, option_texts(torch.optim.SGD([torch.zeros(1)])))


def test_a_pickled_config_opens_whose_types_were_all_defined_in_the_schema():
    config = elaswave.load_config(None, ['--data.switches=[{step = 2, source = "stdlib"}]'])
    old, count = re.subn(rb"elaswave\.config\.\w+", b"elaswave.config.schema", pickle.dumps(config, protocol=0))
    assert count > 20
    assert pickle.loads(old) == config


def test_the_snapshot_mode_of_a_pickled_config_opens():
    assert pickle.loads(b"celaswave.config.layers\nSnapshotMode\n(Vstate\ntR.") == "state"


@pytest.mark.parametrize(
    ("step", "counts"),
    [(2, [4, 2]), (3, [4, 2, 0, 0, 0, 0, 3]), (6, [4, 2, 1, 1, 1, 1, 8]), (9, [4, 2, 2, 2, 2, 2, 10, 3])],
)
def test_a_blend_gets_the_counts_that_the_order_of_its_release_has_read(tmp_path, step, counts):
    """Today's order has read (1, 0, 0, 0, 2) of the second task after 3 samples, and (2, 1, 1, 1, 7) after 12."""
    first, second = ([{"weight": weight} for weight in weights] for weights in ((0.7, 0.3), (1, 1, 1, 1, 6)))
    switches = [{"step": 3, "source": "stdlib", "blend": second}, {"step": 9, "source": "stdlib"}]
    values = json.loads((STORED / "blend_7b0e9412/step-00000006" / MANIFEST_FILE).read_text()) | {"step": step}
    values["config"]["data"] |= {"blend": first, "switches": switches}
    values["config"]["training"]["train_batch_size"] = 3
    (tmp_path / MANIFEST_FILE).write_text(json.dumps(values))
    place = read_manifest(tmp_path).place
    assert ([source.count for source in place.sources], place.samples) == (counts, 3 * step)
