"""Named checks over the demo's report. A check whose report section is missing fails and gives the reason."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from hydra_node.batching.turns import MAX_IDLE_STEPS
from hydra_node.chain.amounts import HYDRA_TOKEN

Report = Mapping[str, Any]

HONEST_ACCEPTED = 0.90
WORTHLESS_ACCEPTED = 0.05
FLIPPED_ACCEPTED = 0.10
MIN_ACCURACY = 0.93
MAX_ACCURACY_LOSS = 0.03
SLOW_MACHINE = 0.5


@dataclass(frozen=True, slots=True)
class Check:
    """The outcome of one check, with supporting figures."""

    name: str
    passed: bool
    detail: str


Result = tuple[bool, str]
NamedCheck = tuple[str, Callable[[Report], Result]]


def evaluate(report: Report) -> list[Check]:
    """Run all checks, in the order of the demo's stages."""
    return [_evaluate(name, check, report) for name, check in _checks(report)]


def _checks(report: Report) -> Sequence[NamedCheck]:
    return [
        ("every contract is deployed", _contracts),
        ("every participant runs in a separate process", _processes),
        *[
            (f"contributor {name}: {_expectation(participant)}", partial(_accepted, name))
            for name, participant in _of_kind(report, "contributor")
        ],
        ("accepted contributors are paid, fully rejected ones are not", _contributors_paid),
        ("the scoring round passed with two thirds of the committee's tickets", _scoring_round),
        *[
            (
                f"validator {name}: a copied commitment cannot be revealed and earns no fee",
                partial(_copied_commitment, name),
            )
            for name, participant in _of_kind(report, "validator")
            if participant["adversary"]
        ],
        ("honest validators revealed and were paid", _validators_paid),
        ("the accepted items became a dataset in the store", _dataset),
        ("every step of the training was certified once, from 0 to the last", _steps),
        ("the training was never restarted from step 0", _no_restart),
        ("members began the last step bit-identical", _identical),
        ("the learned policy sized the local batches", _learned_policy),
        *[
            (f"trainer {name}: rejoined and resumed training after SIGKILL", partial(_rejoined, name))
            for name, participant in _of_kind(report, "trainer")
            if participant["fate"]
        ],
        *[
            (
                f"trainer {name}: a throttled machine kept getting work",
                partial(_kept_working, name),
            )
            for name, participant in _of_kind(report, "trainer")
            if participant["cpu_limit"] < SLOW_MACHINE and not participant["adversary"]
        ],
        *[
            (
                f"trainer {name}: was expelled and slashed for forged gradients",
                partial(_caught, name),
            )
            for name, participant in _of_kind(report, "trainer")
            if participant["adversary"]
        ],
        ("no honest trainer was accused", _no_honest_trainer_accused),
        ("every trainer's claim equals its certified samples times the rate", _claims_match),
        ("all published rewards were claimed", _all_claimed),
        ("test accuracy is at least 0.93", _accuracy),
        ("test accuracy is within 3 points of the single-process baseline", _accuracy_loss),
        ("unspent escrow was refunded to the sponsor", _refunded),
        ("all accounts balance to the wei", _balanced),
    ]


def _evaluate(name: str, check: Callable[[Report], Result], report: Report) -> Check:
    try:
        passed, detail = check(report)
    except (KeyError, IndexError, TypeError, ValueError, ZeroDivisionError) as error:
        why = report.get("missing", {}).get(error.args[0]) if isinstance(error, KeyError) else None
        return Check(name, False, f"missing: {why or error}")
    return Check(name, bool(passed), detail)


def _of_kind(report: Report, kind: str) -> list[tuple[str, Mapping[str, Any]]]:
    return [(name, participant) for name, participant in report["cast"].items() if participant["kind"] == kind]


def _expectation(participant: Mapping[str, Any]) -> str:
    return {
        "": "at least 90 % accepted",
        "noise": "at most 5 % of noise accepted",
        "copies": "at most 5 % of copies accepted",
        "flipped-labels": "at most 10 % of flipped labels accepted",
    }[participant["adversary"]]


def _contracts(report: Report) -> Result:
    missing = [name for name, present in report["chain"]["contracts"].items() if not present]
    return not missing, f"{len(report['chain']['contracts'])} contracts" if not missing else f"no code: {missing}"


def _processes(report: Report) -> Result:
    expected = len(report["cast"]) + 2
    return report["processes"] >= expected, f"{report['processes']} processes, at least {expected} expected"


def _accepted(name: str, report: Report) -> Result:
    facts, adversary = report["contributors"][name], report["cast"][name]["adversary"]
    share = facts["accepted"] / facts["items"]
    detail = f"{facts['accepted']} of {facts['items']} ({share:.1%})"
    if not adversary:
        return share >= HONEST_ACCEPTED, detail
    return share <= (FLIPPED_ACCEPTED if adversary == "flipped-labels" else WORTHLESS_ACCEPTED), detail


def _contributors_paid(report: Report) -> Result:
    contributors = report["contributors"]
    wrong = [name for name, facts in contributors.items() if (facts["paid_wei"] > 0) != (facts["accepted"] > 0)]
    return bool(contributors) and not wrong, f"wrong: {wrong}" if wrong else f"{len(contributors)} contributors"


def _scoring_round(report: Report) -> Result:
    scoring = report["scoring"]
    passed = scoring["decided_by"] == "committee" and scoring["backing"] * 3 >= scoring["total"] * 2
    return passed, f"decided by the {scoring['decided_by']}, {scoring['backing']} of {scoring['total']}"


def _copied_commitment(name: str, report: Report) -> Result:
    facts = report["validators"][name]
    passed = facts["commits"] > 0 and facts["reveals"] == 0 and facts["paid_wei"] == 0
    return (
        passed,
        f"commits {facts['commits']}, reveals {facts['reveals']}, paid {HYDRA_TOKEN.format(facts['paid_wei'])}",
    )


def _validators_paid(report: Report) -> Result:
    honest = [name for name, participant in _of_kind(report, "validator") if not participant["adversary"]]
    facts = [report["validators"][name] for name in honest]
    passed = bool(facts) and all(f["reveals"] > 0 and f["paid_wei"] > 0 and f["slashed_wei"] == 0 for f in facts)
    return passed, ", ".join(
        f"{name} {HYDRA_TOKEN.format(f['paid_wei'])}" for name, f in zip(honest, facts, strict=True)
    )


def _dataset(report: Report) -> Result:
    dataset, accepted = report["dataset"], sum(facts["accepted"] for facts in report["contributors"].values())
    return dataset["items"] == accepted > 0, f"{dataset['items']} items, {accepted} accepted, {dataset['cid']}"


def _steps(report: Report) -> Result:
    model = report["model"]
    return model["steps"] == model["planned_steps"] > 0, f"{model['steps']} of {model['planned_steps']} steps"


def _no_restart(report: Report) -> Result:
    began_at = report["model"]["attempts_began_at"]
    return began_at.count(0) == 1, f"attempts began at the steps {began_at}"


def _identical(report: Report) -> Result:
    signers = report["model"]["signers_of_last_state"]
    return signers >= 2, f"{signers} members signed the same state"


def _learned_policy(report: Report) -> Result:
    policy = report["training"]["spec"]["shares"]
    return policy == "rl", f"policy {policy}"


def _rejoined(name: str, report: Report) -> Result:
    facts = report["trainers"][name]
    passed = facts["restarts"] >= 1 and facts["steps_after_restart"] > 0
    return passed, f"{facts['restarts']} restarts, {facts['steps_after_restart']} steps after the last"


def _kept_working(name: str, report: Report) -> Result:
    worked, steps = report["trainers"][name]["steps"], report["model"]["steps"]
    least = steps // (MAX_IDLE_STEPS + 1)
    return worked >= least, f"samples in {worked} of {steps} steps, expected at least {least}"


def _caught(name: str, report: Report) -> Result:
    facts = report["trainers"][name]
    passed = facts["expelled"] and facts["slashed_wei"] > 0 and bool(facts["offence"])
    return (
        passed,
        f"expelled {facts['expelled']}, slashed {HYDRA_TOKEN.format(facts['slashed_wei'])}: {facts['offence']}",
    )


def _no_honest_trainer_accused(report: Report) -> Result:
    honest = [name for name, participant in _of_kind(report, "trainer") if not participant["adversary"]]
    accused = [n for n in honest if report["trainers"][n]["expelled"] or report["trainers"][n]["slashed_wei"]]
    return bool(honest) and not accused, f"accused: {accused}" if accused else f"{len(honest)} honest trainers"


def _claims_match(report: Report) -> Result:
    rate, trainers = report["training"]["rate_per_sample_wei"], report["trainers"]
    wrong = [name for name, facts in trainers.items() if facts["paid_wei"] != facts["samples"] * rate]
    samples = sum(facts["samples"] for facts in trainers.values())
    return samples > 0 and not wrong, f"wrong: {wrong}" if wrong else f"{samples} samples at {HYDRA_TOKEN.format(rate)}"


def _all_claimed(report: Report) -> Result:
    claims = report["claims"]
    open_jobs = {job: c["published_wei"] - c["claimed_wei"] for job, c in claims.items()}
    passed = len(claims) >= 2 and not any(open_jobs.values())
    claimed = sum(claim["claimed_wei"] for claim in claims.values())
    return passed, f"{HYDRA_TOKEN.format(claimed)} claimed, open {HYDRA_TOKEN.format(sum(open_jobs.values()))}"


def _accuracy(report: Report) -> Result:
    accuracy = report["model"]["test_accuracy"]
    return accuracy >= MIN_ACCURACY, f"{accuracy:.4f}"


def _accuracy_loss(report: Report) -> Result:
    model = report["model"]
    loss = model["single_process_accuracy"] - model["test_accuracy"]
    return loss <= MAX_ACCURACY_LOSS, f"{model['test_accuracy']:.4f} against {model['single_process_accuracy']:.4f}"


def _refunded(report: Report) -> Result:
    jobs = [account for name, account in report["books"]["accounts"].items() if name.startswith("escrow of job")]
    passed = len(jobs) >= 2 and all(job["remaining"] == 0 for job in jobs)
    refunded, left = (sum(job[key] for job in jobs) for key in ("refunded", "remaining"))
    return passed, f"{HYDRA_TOKEN.format(refunded)} refunded, {HYDRA_TOKEN.format(left)} left"


def _balanced(report: Report) -> Result:
    accounting = report["books"]
    wrong = [name for name, account in accounting["accounts"].items() if not account["balanced"]]
    return accounting[
        "balanced"
    ] and not wrong, f"wrong: {wrong}" if wrong else f"{len(accounting['accounts'])} accounts"
