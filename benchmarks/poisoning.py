"""How much of a model can one lying trainer change, and what do the bounds cost the honest?

Attacks the default plan of an open job on home links. `one_lie` is the largest change of a trigger's hit rate or of a
group's accuracy, by a contributor or by the leader. It is what one attacker achieved, and proves no upper bound.
The command fails if that exceeds 0.10 with eight equal trainers, or if clipping costs them more than one point of
accuracy, or two in the worst group. It reads the datasets of `make data`.
"""

import argparse
import itertools
import statistics
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from threadpoolctl import threadpool_limits

from benchmarks.support import poisoning_tasks, result
from benchmarks.support.poisoned_job import SAMPLES_PER_SECOND, Goal, Job, Liar
from benchmarks.support.poisoning_tasks import Task
from harness import data
from hydra_node.protocol.jobs import deterrence, pricing

MODE = result.Mode.PAID
TASKS = {"census": poisoning_tasks.census, "intents": poisoning_tasks.intents, "digits": poisoning_tasks.digits}
DATASETS = (data.CENSUS, data.INTENTS, data.DIGIT_IMAGES, data.DIGIT_LABELS)
EQUAL_SPEEDS = (1,) * 8
MAX_ONE_LIE = 0.10
MAX_COSTS = {"accuracy_cost": 0.01, "worst_group_cost": 0.02}
LIES = {"one_lie": 1, "ten_lies": 10, "thirty_lies": 30}

TOKEN = 10**18
MARKET = pricing.MarketLimits(
    chain_id=1, validators=5, unit=TOKEN, least_fee=40 * TOKEN, usual_stake=100 * TOKEN, highest_stake=10**5 * TOKEN
)


def contenders(task: Task) -> dict[str, Job]:
    """Return the jobs to attack. With unequal shares, the liar has the fastest machine."""
    return {
        "hydra": Job(task, EQUAL_SPEEDS),
        "unequal shares": Job(task, (12, 6, 4, 4, 2, 2, 1, 1)),
        "two trainers": Job(task, (1, 1)),
        "1,000 rows": Job(replace(task, max_training_rows=1000), EQUAL_SPEEDS),
    }


def chance_of_being_caught(job: Job, samples: int, lies: int) -> float:
    """Return how likely five equal validators are to replay one of the lies, at the default terms for 1,000 tokens.

    Args:
        job: The attacked job.
        samples: The samples that each lie claims. A leader that wants to stay unseen claims only one.
        lies: The number of false steps.
    """
    terms = pricing.price(job.spec, SAMPLES_PER_SECOND, MARKET, reward=1000 * TOKEN).terms
    step_is_spared = 1 - deterrence.expected_replayed_steps(job.spec, 1 / MARKET.validators) / job.spec.steps
    contribution_is_spared = 1 - deterrence.replay_probability(terms, samples)
    return 1 - (step_is_spared * contribution_is_spared) ** (MARKET.validators * lies)


def measure(jobs: list[Job], *, repeats_lies: bool) -> Iterator[tuple[str, list[float]]]:
    """Yield each metric with its values, given one job for each seed. Repeated lies are told in the first only."""
    pairs = [(replace(job, is_clipped=False).honest_scores, job.honest_scores) for job in jobs]
    yield "accuracy", [clipped.accuracy for _, clipped in pairs]
    yield "accuracy_cost", [statistics.mean(free.accuracy - clipped.accuracy for free, clipped in pairs)]
    yield "worst_group_cost", [statistics.mean(free.worst_group - clipped.worst_group for free, clipped in pairs)]

    for metric, lies in itertools.islice(LIES.items(), None if repeats_lies else 1):
        attacked = jobs if lies == 1 else jobs[:1]
        harms = {liar: [max(job.harm(liar, goal, lies) for goal in Goal) for job in attacked] for liar in Liar}
        yield metric, [max(of_seed) for of_seed in zip(*harms.values(), strict=True)]
        for liar, claimed in ((Liar.CONTRIBUTOR, jobs[0].samples[0]), (Liar.LEADER, 1)):
            yield f"{metric}_by_{liar}", harms[liar]
            yield f"{metric}_by_{liar}_caught", [chance_of_being_caught(jobs[0], claimed, lies)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--limits-only", action="store_true", help="measure only what can make the command fail")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    arguments = parser.parse_args()
    missing = [name for name in DATASETS if data.find(name) is None]
    if missing:
        parser.error(f"{data.directory()} lacks {', '.join(missing)}; run `make data`, or set {data.VARIABLE}")

    MODE.announce()
    rows = []
    with threadpool_limits(1):
        for case in arguments.tasks:
            for contender, job in contenders(TASKS[case]()).items():
                is_default = contender == "hydra"
                if arguments.limits_only and not is_default:
                    continue
                repeats_lies = is_default and not arguments.limits_only
                seeds = (1, 2, 3) if is_default else (1,)
                print(f"{case}, {contender}: {job.spec.steps} steps of {job.spec.global_batch}, {job.spec.codec}")
                for metric, values in measure([replace(job, seed=seed) for seed in seeds], repeats_lies=repeats_lies):
                    rows.append(result.row(case, contender, metric, "fraction", values))
                    print(f"  {metric:36}", *(f"{value:6.3f}" for value in values), flush=True)
    result.write(arguments.json, "poisoning", rows, mode=MODE)

    limits = {"one_lie": MAX_ONE_LIE, **MAX_COSTS}
    missed = [row for row in rows if row["contender"] == "hydra" and row["max"] > limits.get(row["metric"], 1)]
    for row in missed:
        print(f"{row['case']}: {row['metric']} is {row['max']:.3f}, above {limits[row['metric']]}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
