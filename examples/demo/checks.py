"""The checks that the digits demo must pass. Each function yields those that one section of the report decides."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from hydra_node.batching.fairness import MAX_IDLE_STEPS

Report = Mapping[str, Any]

MIN_HONEST_ACCEPTED = 0.90
MAX_ACCEPTED = {"noise": 0.05, "copies": 0.05, "flipped-labels": 0.10}
MIN_ACCURACY = 0.93
MAX_ACCURACY_LOSS = 0.03
SLOW_MACHINE = 0.5


@dataclass(frozen=True, slots=True)
class Check:
    """The outcome of one check, with supporting figures."""

    name: str
    passed: bool
    detail: str


def evaluate(report: Report) -> list[Check]:
    """Run all checks, in the order of the demo's stages. A missing section fails, and gives the reason."""
    checks: list[Check] = []
    for stage in (_network, _contributors, _validators, _model, _trainers, _money):
        try:
            checks += stage(report)
        except KeyError as error:
            reason = report.get("missing", {}).get(error.args[0], error)
            checks.append(Check(f"the report has the section {error}", False, f"missing: {reason}"))
    return checks


def _nobody(name: str, offenders: list[str]) -> Check:
    return Check(name, not offenders, f"exceptions: {', '.join(offenders) or 'none'}")


def _network(report: Report) -> Iterator[Check]:
    contracts = report["chain"]["contracts"]
    yield _nobody("every contract is deployed", [name for name, has_code in contracts.items() if not has_code])
    processes = report["processes"]
    expected = len(report["cast"]) + 2
    yield Check("every participant runs in a separate process", processes >= expected, f"{processes} processes")


def _contributors(report: Report) -> Iterator[Check]:
    contributors = report["contributors"]
    for name, facts in contributors.items():
        attack = report["cast"][name]["adversary"]
        if attack:
            claim = f"at most {MAX_ACCEPTED[attack]:.0%} of {attack} accepted"
            passed = facts["accepted"] <= MAX_ACCEPTED[attack] * facts["items"]
        else:
            claim = f"at least {MIN_HONEST_ACCEPTED:.0%} accepted"
            passed = facts["accepted"] >= MIN_HONEST_ACCEPTED * facts["items"]
        detail = f"{facts['accepted']} of {facts['items']}"
        yield Check(f"contributor {name}: {claim}", passed and facts["items"] > 0, detail)

    mispaid = [name for name, facts in contributors.items() if (facts["paid_wei"] > 0) != (facts["accepted"] > 0)]
    yield _nobody("accepted contributors are paid, fully rejected ones are not", mispaid)
    accepted = sum(facts["accepted"] for facts in contributors.values())
    stored = report["dataset"]["items"]
    yield Check("the accepted items became a dataset in the store", stored == accepted > 0, f"{stored} of {accepted}")


def _validators(report: Report) -> Iterator[Check]:
    scoring = report["scoring"]
    passed = scoring["decided_by"] == "committee" and scoring["backing"] * 3 >= scoring["total"] * 2
    yield Check("the scoring round passed with two thirds of the committee's tickets", passed, str(scoring))

    wronged = []
    for name, facts in report["validators"].items():
        if report["cast"][name]["adversary"]:
            passed = facts["commits"] > 0 and facts["reveals"] == 0 and facts["paid_wei"] == 0
            yield Check(f"validator {name}: a copied commitment is not revealed and earns no fee", passed, str(facts))
        elif not facts["reveals"] or not facts["paid_wei"] or facts["slashed_wei"]:
            wronged.append(name)
    yield _nobody("honest validators revealed and were paid", wronged)


def _model(report: Report) -> Iterator[Check]:
    model = report["model"]
    is_complete = model["steps"] == model["planned_steps"] > 0
    yield Check("every step of the training was certified once", is_complete, f"{model['steps']} steps")
    began_at = model["attempts_began_at"]
    yield Check("the training was never restarted from step 0", began_at.count(0) == 1, f"attempts began at {began_at}")
    signers = model["signers_of_last_state"]
    yield Check("members began the last step bit-identical", signers >= 2, f"{signers} signed the same state")
    policy = report["training"]["spec"]["shares"]
    yield Check("the learned policy sized the local batches", policy == "rl", f"policy {policy}")

    accuracy = model["test_accuracy"]
    yield Check(f"test accuracy is at least {MIN_ACCURACY}", accuracy >= MIN_ACCURACY, f"{accuracy:.4f}")
    baseline = model["single_process_accuracy"]
    is_close = baseline - accuracy <= MAX_ACCURACY_LOSS
    yield Check("test accuracy is within 3 points of the single-process baseline", is_close, f"baseline {baseline:.4f}")


def _trainers(report: Report) -> Iterator[Check]:
    accused = []
    for name, facts in report["trainers"].items():
        part = report["cast"][name]
        if part["adversary"]:
            passed = facts["expelled"] and facts["slashed_wei"] > 0 and bool(facts["offence"])
            yield Check(f"trainer {name}: was expelled and slashed for forged gradients", passed, str(facts))
            continue
        if part["fate"]:
            passed = facts["restarts"] >= 1 and facts["steps_after_restart"] > 0
            yield Check(f"trainer {name}: rejoined and resumed training after SIGKILL", passed, str(facts))
        if part["cpu_limit"] < SLOW_MACHINE:
            least = max(2, report["model"]["steps"] // (MAX_IDLE_STEPS + 1))  # its first turns come sooner
            yield Check(f"trainer {name}: a throttled machine kept getting work", facts["steps"] >= least, str(facts))
        if facts["expelled"] or facts["slashed_wei"]:
            accused.append(name)
    yield _nobody("no honest trainer was accused", accused)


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
