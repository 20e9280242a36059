"""A chat model of Hugging Face learns to answer as a pirate, with LoRA, on two pipeline stages.

The result is the same alone, and with any number of workers, even if a whole stage is killed.

    python stages.py
    elaswave run --workers 2 --faults ../configs/faults/kill_stage.toml stages.py
"""

import argparse

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, get_cosine_schedule_with_warmup

import elaswave as ew

CAPITALS = {
    "France": "Paris", "Italy": "Rome", "Spain": "Madrid", "Japan": "Tokyo", "Egypt": "Cairo", "Peru": "Lima",
    "Kenya": "Nairobi", "Greece": "Athens", "Cuba": "Havana", "Ireland": "Dublin", "Poland": "Warsaw",
    "Austria": "Vienna",
}  # fmt: skip


def question(tokenizer, country):
    chat = [{"role": "system", "content": "Help."}, {"role": "user", "content": f"What is the capital of {country}?"}]
    return tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)


def sample(tokenizer, country):
    """Only the answer counts for the loss."""
    prompt = question(tokenizer, country)
    answer = tokenizer(f"Arr, that be {CAPITALS[country]}, matey!{tokenizer.eos_token}").input_ids
    return {"input_ids": prompt + answer, "labels": [-100] * len(prompt) + answer}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=16)
    parser.add_argument("--save", default="pirate")
    args = parser.parse_args()

    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    net = AutoModelForCausalLM.from_pretrained(args.model)
    net = get_peft_model(
        net, LoraConfig(r=8, lora_alpha=32, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    )
    data = [sample(tokenizer, country) for country in CAPITALS]
    config = ew.Config(
        training={"steps": args.steps, "train_batch_size": 4, "micro_batch_size": 2, "clip_norm": 1.0},
        parallelism={"stages": 2},
    )

    with ew.join(config) as job:
        model = job.pipeline(net, data)
        adamw = torch.optim.AdamW(net.parameters(), lr=2e-3)
        optimizer = job.shard(adamw, model, schedule=get_cosine_schedule_with_warmup(adamw, 1, args.steps))
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()

        if job.is_main:
            net.save_pretrained(args.save)
            tokenizer.save_pretrained(args.save)
            prompt = torch.tensor([question(tokenizer, "Germany")])
            answer = net.eval().generate(input_ids=prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=16)
            print(tokenizer.decode(answer[0, prompt.shape[1] :], skip_special_tokens=True))


if __name__ == "__main__":
    main()
