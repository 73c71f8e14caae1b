"""The demo's post office, which finds the digits that it misreads, buys examples, and pays for a new model."""

import importlib
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import numpy as np
import typer
from sklearn.linear_model import LogisticRegression

from examples.demo import digits, program
from examples.demo.adversaries.devnet import open_client
from examples.demo.data import Split
from examples.demo.participants import STEPS, Part, playing
from hydra_node import CampaignRequest, JobRequest, PaymentOptions, ReadOptions, TrainingOptions, events

WHITE = 16  # the value of the brightest pixel
ITEMS = 1500
PHASE_SECONDS = 600  # ample for any machine: `TimeWarp` skips the rest of a phase once everyone has acted


def main(
    folder: Annotated[Path, typer.Argument(help="Receives everybody's digits, and the model.")],
    partner: Annotated[str, typer.Argument(help="The address of the contributor to invite.")],
    seed: program.Seed = 1,
    as_json: program.AsJson = False,
) -> None:
    """Play the sponsor on the demo's network."""

    def on_event(event: events.Event) -> None:
        if event.kind == events.Topic.CAMPAIGN_CREATED and event.job:
            client.campaign(event.job).invite(partner, max_items=ITEMS // 2)
        import_torch_while_waiting(event)

    client = open_client(as_json=as_json, on_event=on_event)
    parts = digits.write(folder, seed)
    program.print_event("before", results=summarize(train_alone(parts["own"], parts["test"])))

    wanted = CampaignRequest(
        title="Handwritten digits",
        reference=folder / "own.npz",
        columns=ReadOptions(scale=WHITE),
        wants=[f"class={digit}" for digit in digits.RARE],
        reward=1000,
        items=ITEMS,
        validator_fee=60,
        commit_seconds=PHASE_SECONDS,
        window=PHASE_SECONDS,
    )
    campaign = client.create_campaign(wanted, wait=True)

    request = JobRequest(
        title="Reading postcodes",
        model="mlp",
        data=f"campaign:{campaign.number}",  # the accepted images, together with the post office's own
        training=TrainingOptions(steps=STEPS, batch=192, lr=0.03, min_trainers=len(playing(Part.TRAINER)), seed=seed),
        early_stopping=False,  # the crash and the cheats are scheduled for certain steps
        reward=500,
        # So small a model is cheap to replay in full, and then no false step can reach it.
        payment=PaymentOptions(audit_rate=1.0, rate="0.005", min_stake=100, validator_fee=90, window=120),
    )
    job = client.create_job(request, wait=True)
    (outcome,) = client.evaluate(job, test=folder / "test.npz")  # never published, so nobody can train on it
    job.export(folder / "model")
    by_digit = [each.score.value for each in sorted(outcome.slices, key=lambda each: each.name)]
    program.print_event("after", results={**summarize(by_digit), "warnings": outcome.warnings})


def import_torch_while_waiting(event: events.Event) -> None:
    """Begin the slow import that planning a job needs, once the campaign runs by itself."""
    if event.kind == events.Topic.REPLICATED:
        threading.Thread(target=importlib.import_module, args=["torch"], daemon=True).start()


def train_alone(own: Split, test: Split) -> list[float]:
    """Do what one would without Hydra, and return the test accuracy for each digit. Rare digits get more weight."""
    model = LogisticRegression(class_weight="balanced", max_iter=1000)
    model.fit(own.images.reshape(len(own.labels), -1) / WHITE, own.labels)
    predicted = model.predict(test.images.reshape(len(test.labels), -1) / WHITE)
    return [float(np.mean(predicted[test.labels == digit] == digit)) for digit in digits.TEST]


def summarize(by_digit: Sequence[float]) -> dict[str, float]:
    """Return the accuracy for the `common` digits, the `rare` ones and `overall`. The test set has as many of each."""
    groups = {"common": digits.COMMON, "rare": digits.RARE, "overall": digits.COMMON + digits.RARE}
    return {name: float(np.take(by_digit, group).mean()) for name, group in groups.items()}


if __name__ == "__main__":
    program.start(main)
