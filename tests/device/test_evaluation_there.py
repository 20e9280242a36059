"""An evaluation of a Trainer needs no more of the device's memory than under DDP."""

from types import SimpleNamespace

import pretend
import torch
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.integrations.trainer.evaluation import evaluate

BATCHES = 32
LOGITS = 1 << 16


def test_results_stay_on_the_host_until_they_are_handed_out():
    loader = DataLoader(torch.arange(float(BATCHES)))
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        model = nn.Linear(1, 1).to(job.device)
        job.keep(model)
        for step in job.steps(loader, batches_per_step=1, steps=1):
            for x in step:
                model(x.to(job.device)).sum().backward()
            model.zero_grad()
        trainer = SimpleNamespace(
            prediction_step=lambda model, x, *_, **__: (None, x.to(job.device).repeat(LOGITS), None),
            preprocess_logits_for_metrics=None,
            compute_metrics=None,
            num_examples=len,
            callback_handler=SimpleNamespace(on_prediction_step=None),
            _get_num_items_in_batch=None,
            model=model,
            accelerator=SimpleNamespace(gather_for_metrics=None),
            args=SimpleNamespace(
                device=job.device,
                include_for_metrics=[],
                batch_eval_metrics=False,
                accelerator_config=SimpleNamespace(dispatch_batches=None),
            ),
        )

        def plain_loop(rounds) -> list[tuple[str, float]]:
            """As with `eval_accumulation_steps=1`."""
            every = (trainer.prediction_step(model, x, False)[1] for x in rounds)
            return [(logits.device.type, logits[-1].item()) for logits in every]

        torch.accelerator.reset_peak_memory_stats()
        before = pretend.counts().bytes_now
        results = evaluate(trainer, job, loader, plain_loop, None)
        assert results == [("pretend", number) for number in range(BATCHES)]
        assert pretend.counts().bytes_most - before < 4 * 4 * LOGITS
