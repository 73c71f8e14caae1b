"""A tiny model of each architecture, with its loss and with batches that are the same on every machine.

    python -m tests.support.exact.architectures STEPS DEVICE THREADS [NAME...]

trains them and prints the digests as JSON, so that tests can compare processes with different settings.
"""

import json
import math
import sys
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional

from harness.exact_trainer import ExactTrainer
from hydra_node.compute.exact.seeding import seeded
from hydra_node.compute.spec import AdamWSpec

SAMPLES = 3
CLASSES = 4
TOKENS = 50
LENGTH = 11
ENCODER = {"hidden_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 72}
TEXT = ENCODER | {"vocab_size": TOKENS, "max_position_embeddings": 32, "pad_token_id": 0, "num_labels": CLASSES}
DECODER = TEXT | {"num_key_value_heads": 1, "head_dim": 12, "bos_token_id": 1, "eos_token_id": 2}
VISION = ENCODER | {"image_size": 16, "patch_size": 4, "num_labels": CLASSES}
STAGES = {"hidden_sizes": [8, 16], "depths": [1, 1], "num_labels": CLASSES}


class Case(NamedTuple):
    model: nn.Module
    loss: Callable
    batch: Callable[[int], dict[str, torch.Tensor]]


def text_batch(step, tokens=TOKENS):
    generator = torch.Generator().manual_seed(step)
    mask = torch.arange(LENGTH) < torch.tensor([[LENGTH], [7], [4]])
    ids = torch.randint(3, tokens, (SAMPLES, LENGTH), generator=generator) * mask
    return {"ids": ids, "mask": mask.long(), "label": ids[:, 1] % CLASSES}


def image_batch(step, side=12):
    generator = torch.Generator().manual_seed(step)
    pixels = torch.randint(-128, 128, (SAMPLES, 3, side, side), generator=generator)
    return {"pixels": pixels * (1 / 64), "label": pixels[:, 0, 0, 0] % CLASSES}


def text_loss(model, batch):
    logits = model(input_ids=batch["ids"], attention_mask=batch["mask"]).logits
    return functional.cross_entropy(logits, batch["label"], reduction="none")


def language_loss(model, batch):
    logits = model(input_ids=batch["ids"], attention_mask=batch["mask"]).logits[:, :-1]
    targets = batch["ids"].masked_fill(batch["mask"] == 0, -100)[:, 1:]
    return functional.cross_entropy(logits.transpose(1, 2), targets, reduction="none").mean(1)


def translation_loss(model, batch):
    targets = batch["ids"].flip(1)[:, -6:].contiguous()
    decoder_ids = functional.pad(targets[:, :-1], (1, 0))
    logits = model(input_ids=batch["ids"], attention_mask=batch["mask"], decoder_input_ids=decoder_ids).logits
    return functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none").view(SAMPLES, -1).mean(1)


def image_loss(model, batch):
    result = model(batch["pixels"])
    return functional.cross_entropy(getattr(result, "logits", result), batch["label"], reduction="none")


def freeze_statistics(model):
    for layer in model.modules():
        if isinstance(layer, nn.BatchNorm2d):
            layer.eval()
            if not layer.running_mean.any():
                layer.running_var.fill_(0.75)  # as if pretrained
    return model


def from_config(task, family, **settings):
    import transformers

    config = transformers.AutoConfig.for_model(family, **settings)
    return freeze_statistics(getattr(transformers, f"AutoModelFor{task}").from_config(config).train())


def encoder(family, **settings):
    return lambda: Case(from_config("SequenceClassification", family, **TEXT | settings), text_loss, text_batch)


def decoder(family, **settings):
    return lambda: Case(from_config("CausalLM", family, **settings), language_loss, text_batch)


def translator(family, **settings):
    return lambda: Case(from_config("Seq2SeqLM", family, vocab_size=TOKENS, **settings), translation_loss, text_batch)


def vision(family, side=16, **settings):
    def batch(step):
        return image_batch(step, side)

    def case():
        model = from_config("ImageClassification", family, **settings)
        # Releases of torch draw truncated normal weights differently, and the ARM machine may have another one.
        with seeded(1), torch.no_grad():
            for parameter in model.parameters():
                if parameter.dim() > 1:
                    parameter.normal_(std=0.05)
        return Case(model, image_loss, batch)

    return case


def with_lora(model, dropout=0.0):
    import peft

    return peft.get_peft_model(model, peft.LoraConfig(r=4, lora_dropout=dropout, target_modules=["q_proj", "v_proj"]))


def lora():
    return Case(with_lora(from_config("CausalLM", "llama", **DECODER), dropout=0.1), language_loss, text_batch)


def cnn():
    layers = [nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    layers += [nn.Conv2d(8, 12, 3, stride=2), nn.GELU(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(12, CLASSES)]
    return Case(freeze_statistics(nn.Sequential(*layers)), image_loss, image_batch)


def mlp():
    layers = [nn.Flatten(), nn.Linear(3 * 12 * 12, 20), nn.Tanh(), nn.Dropout(0.2), nn.Linear(20, CLASSES)]
    return Case(nn.Sequential(*layers), image_loss, image_batch)


ARCHITECTURES = {
    "mlp": mlp,
    "cnn": cnn,
    "bert": encoder("bert"),
    "roberta": encoder("roberta"),
    "gpt2": decoder("gpt2", **TEXT, bos_token_id=1, eos_token_id=2),
    "llama": decoder("llama", **DECODER),
    "lora": lora,
    "t5": translator("t5", d_model=24, d_kv=12, d_ff=72, num_layers=1, num_heads=2),
    "vit": vision("vit", **VISION),
    "dinov2": vision("dinov2", side=12, **VISION),  # smaller than its position table, which is then interpolated
}
"""The architectures that the documents promise."""

RELATIVES = {
    "albert": encoder("albert", embedding_size=8),
    "deberta-v2": encoder("deberta-v2", relative_attention=True, pos_att_type=["p2c", "c2p"], pooler_hidden_size=24),
    "distilbert": encoder("distilbert", hidden_dim=72),
    "electra": encoder("electra", embedding_size=8),
    "modernbert": encoder("modernbert", num_hidden_layers=2, local_attention=4),
    "mpnet": encoder("mpnet"),
    "gpt2-classifier": encoder("gpt2"),
    "bloom": decoder("bloom", vocab_size=TOKENS, hidden_size=24, n_layer=1, n_head=2),
    "gemma2": decoder("gemma2", **DECODER, sliding_window=4),
    "gpt_neox": decoder("gpt_neox", **TEXT),
    "gptj": decoder("gptj", **TEXT, rotary_dim=4),
    "mistral": decoder("mistral", **DECODER, sliding_window=4),
    "opt": decoder("opt", **TEXT, ffn_dim=72, word_embed_proj_dim=24),
    "phi": decoder("phi", **TEXT),
    "qwen3": decoder("qwen3", **DECODER),
    "bart": translator("bart", d_model=32, encoder_layers=1, decoder_layers=1, encoder_ffn_dim=8, decoder_ffn_dim=8),
    "convnext": vision("convnext", **STAGES, num_stages=2, drop_path_rate=0.1),
    "mobilenet_v2": vision("mobilenet_v2", side=32, depth_multiplier=0.25, num_labels=CLASSES),
    "resnet": vision("resnet", **STAGES, embedding_size=8),
    "swin": vision(
        "swin",
        **VISION | {"patch_size": 2, "num_attention_heads": [2, 2], "num_hidden_layers": 2},
        embed_dim=8,
        depths=[2, 1],
        num_heads=[2, 2],
        window_size=4,
    ),
}
"""Other popular architectures, which need no operator of their own."""


def pretrained(task, name, **settings):
    import transformers

    auto_class = getattr(transformers, f"AutoModelFor{task}")
    model = auto_class.from_pretrained(name, dtype=torch.float32, ignore_mismatched_sizes=True, **settings)
    return freeze_statistics(model.train())


MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
RESNET = "microsoft/resnet-50"
PRETRAINED = {
    MINILM: lambda: Case(pretrained("SequenceClassification", MINILM, num_labels=CLASSES), text_loss, text_batch),
    SMOLLM: lambda: Case(with_lora(pretrained("CausalLM", SMOLLM), dropout=0.1), language_loss, text_batch),
    RESNET: lambda: Case(pretrained("ImageClassification", RESNET, num_labels=CLASSES), image_loss, image_batch),
}


def build(name: str) -> Case:
    with seeded(0):
        return (ARCHITECTURES | RELATIVES | PRETRAINED)[name]()


def train(case: Case, steps: int, device: str = "cpu", threads: int = 1) -> str:
    """Return the digest of the weights after `steps` steps."""
    optimizer = AdamWSpec(lr=0.003, weight_decay=0.01, warmup=5, schedule="linear")
    trainer = ExactTrainer.of(
        case.model, case.loss, optimizer, steps=steps, max_grad_norm=1.0, device=device, threads=threads
    )
    for step in range(steps):
        assert math.isfinite(trainer.step(case.batch(step)))
    return trainer.digest()


if __name__ == "__main__":
    from hydra_node.compute.exact.fused import executor

    executor.OPERATIONS_PER_THREAD = 1  # even these tiny graphs then use all threads
    steps, device, threads, *names = sys.argv[1:]
    print(json.dumps({name: train(build(name), int(steps), device, int(threads)) for name in names or ARCHITECTURES}))
