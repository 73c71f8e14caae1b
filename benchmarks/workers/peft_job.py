"""A short fine-tuning job with transformers and PEFT alone: the contender of `benchmarks.short_job`.

It scores held-out chats, trains LoRA adapters on padded batches as `Trainer` would, scores again, and saves the
adapters and the merged model. With `--examples`, both models also answer some chats, as a job shows them.
"""

import argparse
import json
import statistics
import time
from pathlib import Path

import peft
import torch
import transformers

from hydra_node.system.hub_timeouts import limit_hub_timeouts

IGNORE, RANK, LEARNING_RATE, EXAMPLE_TOKENS = -100, 8, 5e-4, 40


def encode(tokenizer, messages):
    ids = tokenizer.apply_chat_template(messages, return_dict=False)
    prompt = len(tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True, return_dict=False))
    return {"input_ids": ids, "labels": [IGNORE] * prompt + ids[prompt:]}


@torch.no_grad()
def score(model, samples, examples):
    """Print the mean loss, and return the CPU seconds that the examples have taken."""
    started = time.process_time()
    for sample in samples[:examples]:
        prompt = torch.tensor([sample["input_ids"][: sample["labels"].count(IGNORE)]])
        model.generate(input_ids=prompt, max_new_tokens=EXAMPLE_TOKENS, do_sample=False)
    seconds = time.process_time() - started
    # One by one, since that needs no padding.
    losses = [model(**{name: torch.tensor([each]) for name, each in sample.items()}).loss.item() for sample in samples]
    print(f"held-out loss {statistics.fmean(losses):.4f}")
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("chats", type=Path, help='JSON with the "batches" and the "held_out" chats')
    parser.add_argument("out", type=Path)
    parser.add_argument("--examples", type=int, default=0)
    parser.add_argument("--dtype", default="float32")
    options = parser.parse_args()
    limit_hub_timeouts()

    chats = json.loads(options.chats.read_bytes())
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    base = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=options.dtype)
    held_out = [encode(tokenizer, each) for each in chats["held_out"]]
    example_seconds = score(base, held_out, options.examples)

    model = peft.get_peft_model(base, peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="all-linear"))
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], LEARNING_RATE)
    collate = transformers.DataCollatorForSeq2Seq(tokenizer)
    started = time.process_time()
    for batch in chats["batches"]:
        model(**collate([encode(tokenizer, each) for each in batch]), use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    training_seconds = time.process_time() - started

    model.save_pretrained(options.out / "adapter")
    merged = model.merge_and_unload()
    example_seconds += score(merged, held_out, options.examples)
    merged.to(torch.bfloat16).save_pretrained(options.out)
    tokenizer.save_pretrained(options.out)
    figures = {"training_cpu_seconds": training_seconds, "example_cpu_seconds": example_seconds}
    (options.out / "figures.json").write_text(json.dumps(figures), encoding="utf-8")


if __name__ == "__main__":
    main()
