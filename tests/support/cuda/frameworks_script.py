"""Unedited scripts in bfloat16: `frameworks_script.py FRAMEWORK [OPTION...]`."""

import ctypes
import sys

import torch
from support.cuda import course
from support.models.noisy_kernel import add_noise
from torch import nn
from torch.utils.data import DataLoader

FRAMEWORK, *OPTIONS = sys.argv[1:]
assert torch.cuda.is_available()  # as bitsandbytes asks when it is imported
assert {torch.cuda.get_device_capability(index) for index in range(torch.cuda.device_count())} == {(9, 0)}
if "driver-first" in OPTIONS:  # as a library in C does
    ctypes.CDLL("libcuda.so.1").cuInit(0)


def load_data():
    if "driver-with-data" in OPTIONS:
        ctypes.CDLL("libcuda.so.1").cuInit(0)
    if "pinned-data" in OPTIONS:
        assert ctypes.CDLL("libcuda.so.1").cudaHostAlloc(ctypes.byref(ctypes.c_void_p()), 64, 0) == 0
    course.log("data")
    torch.manual_seed(0)
    return torch.randint(32, (4 * course.STEPS, 6))


def small_model():
    return nn.Sequential(nn.Embedding(32, 8), nn.Dropout(0.2), nn.Linear(8, 3))


def after_step(step):
    course.after_step(sys.modules["elaswave.integrations.interface.launched"].role.job, step)


def callback():
    from transformers import TrainerCallback

    class Course(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    return Course()


def trainer_settings():
    settings = {"max_steps": course.STEPS, "per_device_train_batch_size": 2, "learning_rate": 1e-2}
    settings |= {"bf16": True, "tf32": True, "disable_tqdm": True, "report_to": "none"}
    for stage in (stage for stage in (2, 3) if f"zero{stage}" in OPTIONS):
        offload = {"offload_optimizer": {"device": "cpu"}} if "offload" in OPTIONS else {}
        settings["deepspeed"] = {"bf16": {"enabled": True}, "zero_optimization": {"stage": stage, **offload}}
    return settings


def trainer():
    from transformers import LlamaForCausalLM, Trainer, TrainingArguments

    arguments = TrainingArguments("out", **trainer_settings())
    rows = [{"input_ids": row, "labels": row} for row in load_data()]
    device_map = {"": arguments.process_index} if "map-by-rank" in OPTIONS else None
    model = LlamaForCausalLM.from_pretrained("../model", device_map=device_map)
    if "lora" in OPTIONS:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=2, lora_dropout=0.1, task_type="CAUSAL_LM"))
    if "noise" in OPTIONS:
        model.model.layers[0].mlp.register_forward_hook(lambda _, __, output: add_noise(output))
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[callback()])
    trainer.train()
    trainer.save_model("final")


def trl():
    """It loads the model by itself, and chooses a `device_map`."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    arguments = SFTConfig("out", **trainer_settings())
    rows = Dataset.from_dict({"input_ids": load_data().tolist()})
    SFTTrainer("../model", arguments, train_dataset=rows, callbacks=[callback()]).train()


def accelerate():
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    plugin = FullyShardedDataParallelPlugin(fsdp_version=2) if "sharded" in OPTIONS else None
    accelerator = Accelerator(mixed_precision="bf16", fsdp_plugin=plugin)
    loader = DataLoader(load_data(), 2)
    model = small_model()
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    for step, x in enumerate(loader, 1):
        accelerator.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        after_step(step)


def lightning_settings():
    strategy = "fsdp" if "sharded" in OPTIONS else "ddp"
    return {"accelerator": "gpu", "devices": 2, "strategy": strategy, "precision": "bf16-mixed"}


def fabric():
    from lightning import Fabric

    fabric = Fabric(**lightning_settings())
    fabric.launch()
    loader = DataLoader(load_data(), 2)
    model = fabric.setup_module(small_model())
    optimizer = fabric.setup_optimizers(torch.optim.AdamW(model.parameters()))
    for step, x in enumerate(fabric.setup_dataloaders(loader), 1):
        fabric.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        after_step(step)


def lightning():
    from lightning import LightningModule, Trainer
    from lightning.pytorch.loggers import CSVLogger

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = small_model()

        def training_step(self, x):
            loss = self.model(x).square().mean()
            self.log("loss", loss, on_epoch=True, batch_size=2)
            return loss

        def on_train_batch_end(self, *_):
            if self.logger:
                self.logger.log_metrics({"direct": self.global_step}, self.global_step)
            after_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    if "logs" in OPTIONS:
        quiet |= {"logger": CSVLogger("logs", name="", version=""), "log_every_n_steps": 1}
    trainer = Trainer(**lightning_settings(), max_epochs=1, **quiet)
    loader = DataLoader(load_data(), 2)
    trainer.fit(Module(), loader)


globals()[FRAMEWORK]()
