"""DPO with TRL's `DPOTrainer` and LoRA on a CPU: the contender of `benchmarks.preferences`.

FOLDER has the pairs as Hydra exports them, the initial adapters, and the job's settings. The merged model is saved as
FOLDER/trl. With `--gradient`, only the gradient of all the pairs is saved, as FOLDER/gradient.safetensors.
"""

import argparse
import json
from pathlib import Path

import datasets
import peft
import safetensors.torch
import transformers
import trl

TRL_BATCH = 8  # its default for one device


def build_trainer(folder: Path, *, is_tuned: bool) -> trl.DPOTrainer:
    job = json.loads((folder / "job.json").read_bytes())
    pairs = datasets.Dataset.from_parquet(str(folder / "pairs.parquet"), cache_dir=str(folder / "cache"))
    micro_batch = 1 if is_tuned or job["batch"] % TRL_BATCH else TRL_BATCH
    config = trl.DPOConfig(
        output_dir=str(folder / "output"),
        use_cpu=True,
        bf16=False,  # most CPUs emulate it slowly
        per_device_train_batch_size=micro_batch,
        gradient_accumulation_steps=job["batch"] // micro_batch,
        num_train_epochs=1,
        train_sampling_strategy="sequential",
        save_strategy="no",
        report_to="none",
        **job["config"],
        **({"gradient_checkpointing": False, "pad_to_multiple_of": None} if is_tuned else {}),
    )
    trainer = trl.DPOTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(job["model"], dtype="float32"),
        args=config,
        train_dataset=pairs.select(job["order"]),
        processing_class=transformers.AutoTokenizer.from_pretrained(job["model"]),
        peft_config=peft.LoraConfig(r=job["rank"], lora_alpha=2 * job["rank"], target_modules="all-linear"),
    )
    adapters = safetensors.torch.load_file(folder / "adapters.safetensors")
    unknown = trainer.model.load_state_dict(adapters, strict=False).unexpected_keys
    assert not unknown, unknown
    return trainer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--gradient", action="store_true")
    parser.add_argument("--tuned", action="store_true")
    options = parser.parse_args()
    trainer = build_trainer(options.folder, is_tuned=options.tuned)
    if options.gradient:
        batches = list(trainer.get_train_dataloader())
        for batch in batches:
            (trainer.compute_loss(trainer.model, batch) / len(batches)).backward()
        gradient = {name: each.grad for name, each in trainer.model.named_parameters() if each.requires_grad}
        safetensors.torch.save_file(gradient, options.folder / "gradient.safetensors")
        return
    trainer.train()
    trainer.model.merge_and_unload().save_pretrained(options.folder / "trl")
    trainer.processing_class.save_pretrained(options.folder / "trl")


if __name__ == "__main__":
    main()
