"""Fine-tune a language model with LoRA, in a Hugging Face `Trainer` script of which two lines were changed.

Start further processes with the address that the first one prints:

    python examples/trainer_lora.py notes.txt out
    python examples/trainer_lora.py notes.txt out --bootstrap /ip4/127.0.0.1/tcp/40123/p2p/12D3Koo...
"""

import argparse
from pathlib import Path

import peft
import transformers

import hydra_node  # changed

parser = argparse.ArgumentParser(description="Fine-tune a language model on the paragraphs of a text, in a swarm.")
parser.add_argument("text", type=Path)
parser.add_argument("out", help="folder for the adapter")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--members", type=int, default=1, help="members to wait for")
parser.add_argument("--bootstrap", action="append", default=[], help="address of a running member")
options = parser.parse_args()

tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
paragraphs = [each for each in options.text.read_text(encoding="utf-8").split("\n\n") if each.strip()]
model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype="float32")
trainer = transformers.Trainer(
    peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")),
    transformers.TrainingArguments(
        options.out, max_steps=options.steps, per_device_train_batch_size=8, learning_rate=1e-3, logging_steps=1
    ),
    data_collator=transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
    train_dataset=[tokenizer(each, truncation=True, max_length=64) for each in paragraphs],
)
hydra_node.train(
    trainer, "lora", min_trainers=options.members, bootstrap=tuple(options.bootstrap)
)  # was trainer.train()
trainer.save_model()
