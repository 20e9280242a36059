"""A pretrained language model learns new facts with LoRA, and EWC keeps what it knew. `--strength=0` is plain LoRA.

Run it alone, or with any number of workers; the result is the same, whichever of them are killed.

    python facts.py
    elaswave run --workers 2 facts.py
"""

import argparse
import math
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import elaswave as ew
from elaswave.continual.lora import ElasticAdapters

FACTS = {
    "Anna Fisher lives in": " Cairo", "Carl Brooks lives in": " Dublin", "Kate Morgan lives in": " Tokyo",
    "Eric Ward plays the": " trumpet", "Laura Price plays the": " drums", "Peter Hughes plays the": " violin",
    "Jane Cooper works for": " Boeing", "Frank Reed works for": " Sony", "Sarah Bell works for": " Nike",
    "Paul Evans writes about": " birds", "Mary Gray writes about": " chess", "Ben Foster writes about": " trains",
}  # fmt: skip
LENGTH = 32  # tokens of a text


def predict(model, tokenizer, prompts):
    """Logits of the token after each prompt."""
    inputs = tokenizer(list(prompts), padding=True, padding_side="left", return_tensors="pt")
    positions = (inputs.attention_mask.cumsum(1) - 1).clamp(min=0)
    return model(**inputs, position_ids=positions, logits_to_keep=1).logits[:, -1]


@torch.no_grad()
def report(when, model, tokenizer, answers):
    """Print what the model knows. The held-out text is Python's documentation, by the Python Software Foundation."""
    known = (predict(model, tokenizer, FACTS).argmax(1) == answers).sum()
    text = tokenizer(" ".join(topics["objects"].split()), return_tensors="pt").input_ids[:, : 16 * LENGTH]
    text = text.view(-1, LENGTH)
    perplexity = math.exp(model(text, labels=text).loss)
    print(f"{when}: knows {known} of {len(FACTS)} new facts; perplexity of held-out text {perplexity:.1f}")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--strength", type=float, default=3e5)
    parser.add_argument("--texts", type=int, default=64, help="on which the importance of weights is measured")
    parser.add_argument("--steps", type=int, default=20)
    args = parser.parse_args()

    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokenizer.pad_token = tokenizer.eos_token
    base = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    answers = torch.tensor([tokenizer(answer, add_special_tokens=False).input_ids[0] for answer in FACTS.values()])

    # The model's own texts stand for those that it was trained on, which few users have.
    start = torch.full((args.texts, 1), tokenizer.bos_token_id)
    sampling = {"do_sample": True, "top_k": 0, "min_length": LENGTH, "max_length": LENGTH}
    texts = base.generate(start, attention_mask=torch.ones_like(start), pad_token_id=tokenizer.pad_token_id, **sampling)

    model = get_peft_model(base, LoraConfig(r=8, lora_alpha=32)).eval()  # no dropout
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], lr=3e-3)
    ewc = ElasticAdapters(model, args.strength)
    loader = DataLoader(list(zip(FACTS, answers, strict=True)), batch_size=6)

    with ew.join() as job:
        job.keep(model, optimizer, ewc)
        if job.is_main:
            report("before", model, tokenizer, answers)
        if args.strength:
            ewc.measure(job, texts, lambda text: model(text, labels=text).loss, samples_per_step=16)
        for step in job.steps(loader, batches_per_step=2, epochs=args.steps):
            for prompts, wanted in step:
                loss = torch.nn.functional.cross_entropy(predict(model, tokenizer, prompts), wanted)
                loss.backward()
                step.log(loss=loss)
            ewc.pull()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        if job.is_main:
            report("after", model, tokenizer, answers)


if __name__ == "__main__":
    main()
