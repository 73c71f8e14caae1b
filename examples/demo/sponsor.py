"""The demo's bank, which finds whom its model fails, buys the missing data, and pays for a new model."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from examples.demo import program
from examples.demo.adversaries.devnet import open_client
from examples.demo.participants import STEPS, Part, playing
from hydra_node import CampaignRequest, Client, JobRequest, Outcome, PaymentOptions, TrainingOptions, events
from hydra_node.system.filesystem import scratch_folder

GROUP_BY = ("work",)
PHASE_SECONDS = 600  # ample for any machine: `TimeWarp` skips the rest of a phase once everyone has acted


def main(
    folder: Annotated[Path, typer.Argument(help="Holds bank.csv and test.csv, and receives the model.")],
    partner: Annotated[str, typer.Argument(help="The address of the contributor to invite.")],
    seed: program.Seed = 1,
    as_json: program.AsJson = False,
) -> None:
    """Play the sponsor on the demo's network."""
    client = open_client(as_json=as_json)
    records = folder / "bank.csv"
    test = folder / "test.csv"  # never published, so nobody can train on it

    before = train_alone(replace(job_request(str(records), seed), test=test, group_by=GROUP_BY))
    program.print_event("before", results=summarize(before))

    wanted = CampaignRequest(
        title="Loans to freelancers",
        reference=records,
        wants=before.wants,
        invite=[partner],
        reward=500,
        items=600,
        validator_fee=30,
        commit_seconds=PHASE_SECONDS,
        window=PHASE_SECONDS,
    )
    campaign = client.create_campaign(wanted, wait=True)

    # "campaign:N" is the accepted rows together with the bank's own.
    job = client.create_job(job_request(f"campaign:{campaign.number}", seed), wait=True)
    (after,) = client.evaluate(job, test=test, group_by=GROUP_BY)
    job.export(folder / "model")
    program.print_event("after", results=summarize(after))


def train_alone(request: JobRequest) -> Outcome:
    """Train on this machine, for nothing, and return the results on the request's test set."""
    seen: list[events.Event] = []
    with scratch_folder("hydra-") as folder:
        Client(on_event=seen.append).train_locally(request, folder / "model")
    (evaluated,) = (each for each in seen if isinstance(each, events.Evaluated))
    return msgspec.convert(evaluated.outcome, Outcome)


def job_request(data: str, seed: int) -> JobRequest:
    """Return the request for either model. They differ only in their `data`."""
    trainers = len(playing(Part.TRAINER))
    return JobRequest(
        title="Loans, with freelancers",
        model="mlp",
        data=data,
        training=TrainingOptions(steps=STEPS, batch=192, lr=0.02, min_trainers=trainers, seed=seed),
        reward=500,
        # So small a model is cheap to replay in full, and then no false step can reach it.
        payment=PaymentOptions(audit_rate=1.0, rate="0.005", min_stake=100, validator_fee=90, window=120),
    )


def summarize(outcome: Outcome) -> dict[str, object]:
    """Return the accuracy overall and in each group, the weakest group, and any doubts about the test set."""
    return {
        "rows": outcome.overall.rows,
        "overall": outcome.overall.score.value,
        "groups": {each.name: each.score.value for each in outcome.slices},
        "worst": outcome.worst and outcome.worst.name,
        "warnings": outcome.warnings,
    }


if __name__ == "__main__":
    program.start(main)
