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
        loader = pickle.loads(pickle.dumps(module.trainer.train_dataloader))
        assert loader is None if module.trainer.sanity_checking else loader.batch_size == 1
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


def test_so_can_all_that_fabric_sets_up():
    fabric = lightning.Fabric(accelerator="cpu", strategy=elastic_lightning.NAME)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    model, _, scheduler = fabric.setup(model, optimizer, scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 1))
    held = fabric, model, scheduler, fabric.setup_dataloaders(torch.utils.data.DataLoader(torch.ones(4, 1), 2))
    assert b"elaswave." not in pickle.dumps(held[1:])
    for _, twin, _, loader in (pickle.loads(pickle.dumps(held)), copy.deepcopy(held)):
        assert [twin(batch).tolist() for batch in loader] == [model(torch.ones(2, 1)).tolist()] * 2
