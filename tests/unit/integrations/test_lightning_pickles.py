"""A module and its callbacks can be pickled and copied during `fit`, as for hyperparameters that hold callbacks."""

import copy
import io
import pickle

import pytest
import torch
from support.lazy import Lazy

boring = Lazy("lightning.pytorch.demos.boring_classes")
callbacks = Lazy("lightning.pytorch.callbacks")
lightning = Lazy("lightning")
elastic_lightning = Lazy("elaswave.integrations.lightning")


@pytest.mark.filterwarnings("ignore")
def test_their_copies_have_nothing_of_the_job(tmp_path):
    saver = callbacks.ModelCheckpoint(tmp_path)
    copies = []

    def make_copies(_, module):
        data = pickle.dumps((saver, module))
        assert b"elaswave." not in data
        copies.extend([pickle.loads(data), copy.deepcopy((saver, module))])
        torch.save(module, io.BytesIO())

    hooks = callbacks.LambdaCallback(on_train_epoch_end=make_copies, on_validation_epoch_end=make_copies)
    options = {"max_steps": 2, "accumulate_grad_batches": 2, "limit_val_batches": 1, "logger": False}
    lightning.Trainer(strategy=elastic_lightning.NAME, callbacks=[hooks, saver], **options).fit(boring.BoringModel())
    assert copies
    for callback, module in copies:
        assert module.log.__self__ is module
        assert callback.check_monitor_top_k.__self__ is callback


@pytest.mark.filterwarnings("ignore")
def test_hyperparameters_may_lead_to_the_trainer(tmp_path):
    module = boring.BoringModel()
    module.hparams["callbacks"] = held = [callbacks.TQDMProgressBar(), callbacks.ModelCheckpoint(tmp_path, "saved")]
    options = {"max_steps": 2, "limit_val_batches": 0, "logger": False}
    lightning.Trainer(strategy=elastic_lightning.NAME, callbacks=held, **options).fit(module)
    saved = torch.load(tmp_path / "saved.ckpt", weights_only=False)
    assert [*map(type, saved["hyper_parameters"]["callbacks"])] == [*map(type, held)]
