"""Pay others to train your own module: a small classifier for scikit-learn's digits.

You need a funded wallet on a network with validators and trainers; `hydra-node devnet up` sets one up.

    python examples/sponsor_module.py --dry-run
    python examples/sponsor_module.py
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

import hydra_node

parser = argparse.ArgumentParser(description="Sponsor a training job for a custom module.")
parser.add_argument("--dry-run", action="store_true", help="show the plan and its cost, then exit")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--trainers", type=int, default=2, help="trainers required to start")
arguments = parser.parse_args()


class RowMixer(nn.Module):
    """Reads each row of an 8x8 image, then all rows together."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.LayerNorm(16))
        self.head = nn.Sequential(nn.Flatten(), nn.Dropout(0.1), nn.Linear(8 * 16, 10))

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.rows(images / 16))
        return logits


def loss(model: nn.Module, batch: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return one loss for each sample, and whether its prediction is correct."""
    logits = model(batch["image"])
    return {
        "loss": nn.functional.cross_entropy(logits, batch["digit"], reduction="none"),
        "correct": (logits.argmax(dim=1) == batch["digit"]).float(),
    }


digits = load_digits()
with hydra_node.seeded(0):  # the same weights on every run, so that running this again resumes the same job
    model = RowMixer()

request = hydra_node.JobRequest(
    model=model,
    loss=loss,
    data={"image": digits.images[:1500], "digit": digits.target[:1500]},
    reward=100,
    details=arguments.dry_run,
    training=hydra_node.TrainingOptions(steps=arguments.steps, lr=0.02, min_trainers=arguments.trainers),
)
client = hydra_node.Client(on_event=hydra_node.events.print_event)

if arguments.dry_run:
    client.plan_job(request)
else:
    client.create_job(request, wait=True).load_into(model)
    predictions = model.eval()(torch.tensor(digits.images[1500:], dtype=torch.float32)).argmax(dim=1)
    print(f"accuracy on unseen digits: {(predictions.numpy() == digits.target[1500:]).mean():.3f}")
