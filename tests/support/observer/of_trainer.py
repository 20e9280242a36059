"""The Trainer of transformers: two epochs of four steps with two batches each, with evaluations and checkpoints."""

import accelerate
import transformers
from accelerate.utils import operations
from support.observer import watch
from support.observer.calls import visit
from support.observer.watch import Scene, note, watched

watch.start()
STEP = 4


def owners():
    accelerator = trainer.accelerator
    return {"accelerator": accelerator, "args": args, "PartialState": state, "accelerate.utils": operations}


class Callback(transformers.TrainerCallback):
    def on_train_begin(self, *_, **__):
        visit("at the training's begin", owners())

    def on_substep_end(self, args, state, control, **_):
        visit("between two batches", owners(), state.global_step == STEP)

    def on_pre_optimizer_step(self, args, state, control, **_):
        visit("between backward and step", owners(), state.global_step == STEP)

    def on_step_end(self, args, state, control, **_):
        if state.global_step == STEP - 1:
            watch.await_replacement()
        visit("at a step's end", owners(), state.global_step == STEP + 1)

    def on_epoch_end(self, args, state, control, **_):
        visit("at an epoch's end", owners())

    def on_save(self, args, state, control, **_):
        visit("after a checkpoint", owners())

    def on_train_end(self, *_, **__):
        visit("at the training's end", owners())


class Trainer(transformers.Trainer):
    def get_batch_samples(self, epoch_iterator, num_batches, device):
        visit("in get_batch_samples", owners(), self.state.global_step == 6)
        return super().get_batch_samples(epoch_iterator, num_batches, device)

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        visit("in a batch", owners(), model.training and self.state.global_step == STEP)
        return super().compute_loss(model, inputs, return_outputs, num_items_in_batch)

    def prediction_step(self, model, inputs, prediction_loss_only, ignore_keys=None):
        visit("in an evaluation's batch", owners())
        return super().prediction_step(model, inputs, prediction_loss_only, ignore_keys)


def compute_metrics(prediction):
    visit("at an evaluation's end", owners())
    note("compute_metrics", {"labels": prediction.label_ids[:, -1], "sum": prediction.predictions.sum()})
    return {"mean_logit": float(prediction.predictions.mean())}


def after_forward(module, arguments, options, output):
    note("model.forward", batch=options)
    watch.note_gradient(output.logits, options["input_ids"])


def roots():
    handler = trainer.callback_handler
    return {
        "trainer": trainer,
        "args": trainer.args,
        "state": trainer.state,
        "control": trainer.control,
        "accelerator": trainer.accelerator,
        "PartialState": state,
        "train_loader": handler.train_dataloader,
        "eval_loader": handler.eval_dataloader,
        "optimizer": trainer.optimizer,
        "scheduler": trainer.lr_scheduler,
        "model_wrapped": trainer.model_wrapped,
    }


transformers.set_seed(0)
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
model = transformers.LlamaForCausalLM(
    transformers.LlamaConfig(vocab_size=watch.TOKENS, initializer_range=0.2, use_cache=False, **sizes)
)
model.register_forward_hook(after_forward, with_kwargs=True)
args = transformers.TrainingArguments(
    watch.FOLDER,
    num_train_epochs=2,
    per_device_train_batch_size=2,
    per_device_eval_batch_size=2,
    gradient_accumulation_steps=2,
    train_sampling_strategy="sequential",
    optim="sgd",
    learning_rate=0.1,
    logging_steps=2,
    eval_strategy="epoch",
    save_strategy="epoch",
    metric_for_best_model="loss",
    include_num_input_tokens_seen=True,
    dataloader_pin_memory=False,
    disable_tqdm=True,
    report_to=[],
    **({"fsdp": True} if "fsdp" in watch.OPTIONS else {"use_cpu": True}),
)
train_data, eval_data = watch.data_sets(batch_size=2)
trainer = watched(Trainer, "trainer", "transformers")(
    model,
    args,
    data_collator=watch.collate,
    train_dataset=train_data,
    eval_dataset=eval_data,
    compute_metrics=compute_metrics,
    callbacks=[watched(Callback, "callback", "transformers")()],
)
state = accelerate.PartialState()
Scene.roots, Scene.model, Scene.progress = roots, lambda: model, lambda: trainer.state.global_step
Scene.is_past_first_epoch = lambda: trainer.state.global_step >= STEP
note("before the training")
visit("before the training", owners())
trainer.train()
note("after the training")
visit("after the training", owners())
Scene.progress = lambda: "after"
trainer.evaluate()
trainer.save_model()
note("at the script's end")
watch.finish()
