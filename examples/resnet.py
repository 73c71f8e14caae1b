"""Fine-tune a pretrained ResNet on a folder of photos, with BatchNorm, a schedule, clipping and late unfreezing.

Start further processes with the address that the first one prints:

    python examples/resnet.py photos out
    python examples/resnet.py photos out --bootstrap /ip4/127.0.0.1/tcp/40123/p2p/12D3Koo...
"""

import argparse
from pathlib import Path
from typing import cast

import torch
import transformers
from PIL import Image
from torch.utils.data import DataLoader, Dataset

import hydra_node

parser = argparse.ArgumentParser(description="Fine-tune a ResNet in a swarm.")
parser.add_argument("photos", type=Path, help="one subfolder per class")
parser.add_argument("out", help="folder for the model")
parser.add_argument("--model", default="microsoft/resnet-50")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--members", type=int, default=1, help="members to wait for")
parser.add_argument("--bootstrap", action="append", default=[], help="address of a running member")
options = parser.parse_args()

files = sorted(options.photos.glob("*/*"))
classes = sorted({file.parent.name for file in files})
processor = transformers.AutoImageProcessor.from_pretrained(options.model, backend="pil")
model = transformers.AutoModelForImageClassification.from_pretrained(
    options.model, id2label=dict(enumerate(classes)), ignore_mismatched_sizes=True
)


def load(samples: list[tuple[str, int]]) -> dict[str, torch.Tensor]:
    images = [Image.open(options.photos / name).convert("RGB") for name, _ in samples]
    return {**processor(images, return_tensors="pt"), "labels": torch.tensor([label for _, label in samples])}


samples = [(file.relative_to(options.photos).as_posix(), classes.index(file.parent.name)) for file in files]
loader = DataLoader(cast("Dataset[tuple[str, int]]", samples), batch_size=16, shuffle=True, collate_fn=load)
optimizer = torch.optim.AdamW(
    [{"params": model.classifier.parameters()}, {"params": model.resnet.parameters(), "lr": 1e-4}], 1e-2
)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)

job = hydra_node.SwarmJob("resnet", options.steps, 16, min_trainers=options.members, bootstrap=tuple(options.bootstrap))
with hydra_node.Swarm.join(job) as swarm:
    print("address", swarm.address, flush=True)
    for batch in swarm.batches(loader, after_step=lambda: print("step", swarm.steps, swarm.metrics, flush=True)):
        model.train().resnet.requires_grad_(swarm.steps >= options.steps // 2)
        loss = model(**batch).loss
        loss.backward()
        swarm.step(optimizer, scheduler, max_grad_norm=1.0, metrics={"loss": loss})
model.save_pretrained(options.out)
