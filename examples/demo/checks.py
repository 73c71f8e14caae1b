"""The checks that the main demo must pass. Each function yields those that one section of the report decides."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from examples.demo.digits import OWN
from examples.demo.participants import CRASHING, STEPS, Part, playing

Report = Mapping[str, Any]

MIN_HONEST_ACCEPTED = 0.90
"""Of all honest rows together."""
MIN_ACCURACY_AFTER = 0.80


@dataclass(frozen=True, slots=True)
class Check:
    """The outcome of one check, with supporting figures."""

    name: str
    passed: bool
    detail: str


def evaluate(report: Report) -> list[Check]:
    """Run all checks, in the order of the demo's stages. A missing section fails, and gives the reason."""
    checks = [Check("every stage ran to its end", not report["failure"], report["failure"])]
    for stage in (_contributors, _validators, _training, _trainers, _money, _accuracy):
        try:
            checks += stage(report)
        except KeyError as error:
            reason = report.get("missing", {}).get(error.args[0], error)
            checks.append(Check(f"the report has the section {error}", False, f"missing: {reason}"))
    return checks


def _nobody(name: str, offenders: list[str]) -> Check:
    return Check(name, not offenders, f"exceptions: {', '.join(offenders) or 'none'}")


def _contributors(report: Report) -> Iterator[Check]:
    honest = []
    for actor in playing(Part.CONTRIBUTOR):
        facts = report["contributors"][actor.name]
        if actor.attack:
            passed = facts["items"] > 0 and facts["accepted"] == facts["paid_wei"] == 0
            yield Check(f"contributor {actor.name} was rejected and earned nothing", passed, str(facts))
        else:
            honest.append(facts)
            yield Check(f"contributor {actor.name} was paid", facts["paid_wei"] > 0, str(facts))

    accepted = sum(facts["accepted"] for facts in honest)
    submitted = sum(facts["items"] for facts in honest)
    passed = accepted >= MIN_HONEST_ACCEPTED * submitted
    yield Check(
        f"at least {MIN_HONEST_ACCEPTED:.0%} of honest rows were accepted", passed, f"{accepted} of {submitted}"
    )
    rows = report["training"]["rows"]
    passed = rows == sum(OWN.values()) + accepted
    yield Check("the job's data is the sponsor's rows and the accepted ones", passed, f"{rows} rows")


def _validators(report: Report) -> Iterator[Check]:
    scoring = report["scoring"]
    passed = scoring["decided_by"] == "committee" and scoring["backing"] * 3 >= scoring["total"] * 2
    yield Check("the scoring round passed with two thirds of the committee's tickets", passed, str(scoring))

    wronged = []
    for actor in playing(Part.VALIDATOR):
        facts = report["validators"][actor.name]
        if actor.attack:
            passed = facts["copied"] > 0 and facts["reveals"] == facts["paid_wei"] == 0
            yield Check(
                f"validator {actor.name} could not reveal a copied vote, and earned nothing", passed, str(facts)
            )
        elif not facts["reveals"] or not facts["paid_wei"] or facts["slashed_wei"]:
            wronged.append(actor.name)
    yield _nobody("honest validators revealed and were paid", wronged)


def _training(report: Report) -> Iterator[Check]:
    training = report["training"]
    steps = training["steps"]
    yield Check("every step of the training was certified once", steps == STEPS, f"{steps} steps")
    false_steps = training["false_steps"]
    yield Check("no false step is part of the model", not false_steps, f"false steps: {false_steps}")
    began_at = training["launches_began_at"]
    yield Check("the training was never restarted from step 0", began_at.count(0) == 1, f"launches began at {began_at}")
    signers = training["signers_of_last_state"]
    yield Check("members began the last step bit-identical", signers >= 2, f"{signers} signed the same state")
    policy = training["spec"]["shares"]
    yield Check("the learned policy sized the local batches", policy == "rl", f"policy {policy}")


def _trainers(report: Report) -> Iterator[Check]:
    accused = []
    for actor in playing(Part.TRAINER):
        facts = report["trainers"][actor.name]
        if actor.attack:
            passed = facts["expelled"] and bool(facts["offense"]) and facts["slashed_wei"] > facts["paid_wei"]
            yield Check(f"trainer {actor.name} was expelled, and lost more than it earned", passed, str(facts))
        elif facts["expelled"] or facts["slashed_wei"]:
            accused.append(actor.name)
    yield _nobody("no honest trainer was accused", accused)

    facts = report["trainers"][CRASHING.name]
    passed = facts["restarts"] >= 1 and facts["steps_after_restart"] > 0
    yield Check(f"trainer {CRASHING.name} resumed training after its crash", passed, str(facts))


def _money(report: Report) -> Iterator[Check]:
    rate = report["training"]["rate_per_sample_wei"]
    mispaid = [name for name, facts in report["trainers"].items() if facts["paid_wei"] != facts["samples"] * rate]
    passed = not mispaid and any(facts["samples"] for facts in report["trainers"].values())
    yield Check("every trainer's claim equals its certified samples times the rate", passed, f"exceptions: {mispaid}")

    # Each of these lists has an entry for the campaign and one for the training job.
    unclaimed = [each["published_wei"] - each["claimed_wei"] for each in report["claims"].values()]
    yield Check("all published rewards were claimed", unclaimed == [0, 0], f"wei left: {unclaimed}")
    accounts = report["books"]["accounts"]
    left = [account["remaining"] for name, account in accounts.items() if name.startswith("escrow of job")]
    yield Check("unspent escrow was refunded to the sponsor", left == [0, 0], f"wei left: {left}")
    yield Check("all accounts balance to the wei", report["books"]["balanced"], f"{len(accounts)} accounts")


def _accuracy(report: Report) -> Iterator[Check]:
    before = report["before"]
    detail = f"{before['rare']:.1%}, against {before['common']:.1%}"
    yield Check("the first model is weaker on the digits that it lacks", before["rare"] < before["common"], detail)

    after = report["after"]
    passed = after["rare"] > max(before["rare"], MIN_ACCURACY_AFTER)
    yield Check("the paid model serves that group", passed, f"from {before['rare']:.1%} to {after['rare']:.1%}")
    detail = f"from {before['overall']:.1%} to {after['overall']:.1%}"
    yield Check("the accuracy over all groups rose", after["overall"] > before["overall"], detail)
    # An evaluation warns of every test row that it finds in the training data.
    yield _nobody("nobody trained on the test set", after["warnings"])
