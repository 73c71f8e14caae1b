"""Build the JSON that the dashboard's pages show: the overview, a job or a campaign, this machine, and tasks.

The keys of amounts end in `_wei`. Their values are strings, because JavaScript would round such large numbers.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec
from eth_utils.address import to_checksum_address

from hydra_node.campaigns import rounds
from hydra_node.chain.bindings.events import JobEnded
from hydra_node.chain.contracts.lifecycle import end_reason, opening_event, phase_of
from hydra_node.client.volunteer import VolunteerStatus
from hydra_node.collection.folder import Collection
from hydra_node.collection.review.submissions import Review
from hydra_node.daemon.activity import Earning, TrainerState, earnings_of
from hydra_node.dashboard import training
from hydra_node.dashboard.actions import PageAction
from hydra_node.dashboard.collections import (
    WITHOUT_CHAIN,
    campaigns_without_collection,
    describe_collection,
    own_collections,
)
from hydra_node.dashboard.copies import selection_digest
from hydra_node.dashboard.judging import describe_judging
from hydra_node.dashboard.tasks import SavedTask, TaskState, TaskStatus
from hydra_node.dashboard.view import ChainView
from hydra_node.dashboard.wording import without_flags
from hydra_node.datasets import languages
from hydra_node.datasets.columns import with_role
from hydra_node.errors import printable
from hydra_node.evaluation.results import Outcome
from hydra_node.events import Plan
from hydra_node.jobs.planning.choices import quick_and_overnight
from hydra_node.jobs.records import load_record
from hydra_node.models.exported.script import script_placeholders
from hydra_node.models.recipe import RECIPE_FILE, NetworkRecipe, TransformersRecipe, is_language_model
from hydra_node.networks.computers import Computer, ComputerState
from hydra_node.protocol.campaigns.budget_queue import intake_of
from hydra_node.protocol.campaigns.coverage import campaign_coverage
from hydra_node.protocol.campaigns.documents import download_policy, download_scores, policy_source
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.protocol.claims import claimed_for_data
from hydra_node.session.limits import Limits

MAX_JOBS = 50
MAX_CAMPAIGNS = 20
MAX_GROUPS = 100
MAX_CONTRIBUTORS = 200
_TRAINER_FIELDS = ("wallet", "state", "detail", "limits", "messages")


def overview(view: ChainView) -> dict[str, Any]:
    """Return the JSON of the dashboard's overview: the latest training jobs and campaigns, newest first.

    Older ones are included if a local wallet sponsors them.
    """
    jobs = _latest(view, view.projection.trainings, MAX_JOBS)
    return {
        "jobs": [_status(view, number) | training.describe_summary(view, number) for number in jobs],
        "scored_jobs": training.scored_jobs(view),
        "earlier_models": _earlier_models(view),
        "campaigns": _campaign_rows(view),
    }


def _campaign_rows(view: ChainView) -> list[dict[str, Any]]:
    """Return a row for each collection that this machine hosts, and for the latest other campaigns, newest first."""
    collections = own_collections(view)
    campaigns = _latest(view, campaigns_without_collection(view, collections), MAX_CAMPAIGNS)
    rows = [_status(view, number) | _campaign_row(view, number) for number in campaigns]
    rows += [_collection_row(view, each) for each in collections]
    return sorted(rows, key=lambda each: -each["number"])


def _collection_row(view: ChainView, collection: Collection) -> dict[str, Any]:
    campaign = rounds.current_campaign(view.history, collection)
    return describe_collection(view, collection, _status(view, campaign) if campaign else WITHOUT_CHAIN)


def _collection_page(view: ChainView, collection: Collection) -> dict[str, Any]:
    campaign = rounds.current_campaign(view.history, collection)
    row = _collection_row(view, collection)
    coverage = _coverage(view, campaign) if campaign else {"has_wants": False, "groups": []}
    return row | coverage | {"can_review": row["is_own"], "contributions": _contributions(view, collection.number)}


def _latest(view: ChainView, numbers: Iterable[int], count: int) -> list[int]:
    """Return the `count` highest job IDs, and as many older ones of local wallets, so others cannot hide those."""
    ordered = sorted(numbers, reverse=True)
    own = [number for number in ordered[count:] if view.projection.jobs[number].sponsor in view.wallets]
    return ordered[:count] + own[:count]


def job_page(view: ChainView, number: int) -> dict[str, Any] | None:
    """Return the JSON of the dashboard's page for the job or campaign with this ID, or None if there is none."""
    if number in view.projection.trainings:
        return (
            _status(view, number)
            | training.describe_details(view, number)
            | {"scored_jobs": training.scored_jobs(view)}
        )
    if collection := view.reviews.collection(number):
        return _collection_page(view, collection)
    if number in view.projection.campaigns:
        return _status(view, number) | _campaign_row(view, number) | _campaign_details(view, number)
    return next((each for each in _earlier_models(view) if each["number"] == number), None)


def _earlier_models(view: ChainView) -> list[dict[str, Any]]:
    """Return the JSON of the models that the host keeps of jobs whose chain it has replaced, newest first."""
    models = (each for each in reversed(view.kept_models()) if each.number not in view.projection.jobs)
    fields = ("number", "title", "result")
    return [WITHOUT_CHAIN | {"kind": "model"} | {name: getattr(each, name) for name in fields} for each in models]


def describe_machine(view: ChainView, status: VolunteerStatus) -> dict[str, Any]:
    """Return the JSON of the page "This computer": what its trainers are doing, and what its wallets have earned."""
    earnings = earnings_of(view.history, view.wallets, status.trainers)
    for_data = sum(claimed_for_data(view.history, wallet) for wallet in view.wallets)
    return {
        "paused": status.paused,
        "starts_at_login": status.starts_at_login,
        "trainers": [{name: getattr(each, name) for name in _TRAINER_FIELDS} for each in status.trainers],
        "paid_wei": str(for_data + sum(each.paid_wei for each in earnings)),
        "data_wei": str(for_data),
        "wallets": [] if view.is_hosted else [_wallet(view, address, earnings) for address in view.wallets],
        "pending_wei": str(sum(each.pending_wei for each in earnings)),
        "job_count": len(earnings),
    }


def _wallet(view: ChainView, address: str, earnings: Sequence[Earning]) -> dict[str, Any]:
    """Return what a local wallet holds, and the latest jobs and campaigns in which it has a part, newest first."""
    name, projection = view.wallets[address], view.projection
    trained = {each.job: each for each in earnings if each.wallet == name}
    members = {
        "sponsor": {number for number, job in projection.jobs.items() if job.sponsor == address},
        "trainer": set(trained),
        "contributor": {each.job_id for each in projection.submissions.values() if each.contributor == address},
    }
    numbers = sorted(set[int]().union(*members.values()), reverse=True)
    jobs = [
        _status(view, number)
        | {
            "roles": [role for role, found in members.items() if number in found],
            "paid_wei": str(projection.claimed.get((number, address), 0)),
            "pending_wei": str(trained[number].pending_wei if number in trained else 0),
        }
        for number in numbers[:MAX_JOBS]
    ]
    return {
        "name": name,
        "account": address,
        "balance_wei": str(view.balance_of(address)),
        "stake_wei": str(view.stake_of(address)),
        "jobs": jobs,
        "earlier_jobs": len(numbers) - len(jobs),
    }


def describe_task(view: ChainView, task: SavedTask, action: PageAction, status: TaskStatus) -> dict[str, Any]:
    """Return the JSON of one of the dashboard's background tasks: its status, and its form's fields under `action`."""
    described = msgspec.structs.asdict(status) | {"action": action, "can_cancel": action.can_cancel}
    if outcome := status.result.get("outcome"):
        described["result"] = {"outcome": training.describe_comparison(view, msgspec.convert(outcome, Outcome))}
    if plan := status.result.get("plan"):
        described["result"] = {"plan": plan | {"message": without_flags(plan["message"])}}
    if task.is_canceled:
        described |= {"state": TaskState.RUNNING, "stage": "canceling", "result": {}, "can_cancel": False}
    return described


def is_outdated(view: ChainView, status: TaskStatus) -> bool:
    """Return whether the download of datasets that a task has prepared has other items than the page now shows."""
    selections = status.result.get("selections", ())
    return any(digest != selection_digest(view.reviews, view.history, number) for number, digest in selections)


def find_namesake(view: ChainView, title: str, besides: int = 0) -> int | None:
    """Return the ID of a campaign with this title that is open or has items, other than the ID `besides`, or None."""
    words = title.casefold().split()
    rows = (
        each
        for each in _campaign_rows(view)
        if each["number"] != besides and (each["is_open"] or each["items"] or each.get("parts"))
    )
    return next((each["number"] for each in rows if words and (each["title"] or "").casefold().split() == words), None)


def model_inputs(export: Path) -> dict[str, Any]:
    """Describe the inputs of the exported model in the folder `export`, so that the dashboard can offer to try it.

    Returns:
        Under `inputs`, the placeholders of the arguments of its `predict.py`, such as TEXT or RECORDING. Under
        `input_columns`, the columns of a row if the model takes a table. Under `is_chat`, whether it is a language
        model, and under `direction`, that of a translator.
    """
    inputs = script_placeholders(export)
    recipe = load_record(export / RECIPE_FILE, NetworkRecipe) if inputs == ["ROWS.csv"] else None
    text_model = load_record(export / RECIPE_FILE, TransformersRecipe) if inputs == ["TEXT"] else None
    return {
        "inputs": inputs,
        "input_columns": with_role(recipe.columns, "input") if recipe else [],
        "is_chat": is_language_model(text_model),
        "direction": languages.direction(text_model.columns) if text_model else "",
    }


def describe_choices(
    status: TaskStatus | None, computers: Sequence[Computer], own_trainer: TrainerState, limits: Limits
) -> list[dict[str, Any]]:
    """Return the JSON of the two versions of a planned training job between which the dashboard lets the user choose.

    The first version takes about an hour. The second is the best that fits into a night, with more epochs or a larger
    model.

    Args:
        status: The status of the task that plans the job. If it has no plan yet, the result is an empty list.
        computers: The network's computers. The times are estimated for those that are ready to train.
        own_trainer: The state of this computer's trainer, which is among the `computers` unless it is stopped.
        limits: What that trainer may use of this computer.
    """
    if status is None or "plan" not in status.result:
        return []
    plan = msgspec.convert(status.result["plan"], Plan)
    is_lent = own_trainer is not TrainerState.STOPPED
    # If it is the only one that is ready, a job that is reserved for it would only shut out those that come later.
    has_others = sum(each.state is ComputerState.READY for each in computers) > is_lent
    own = Computer("", False, ComputerState.READY, "", limits.usable_threads, plan.core_speed * limits.cpu_limit)
    is_free = own_trainer not in (TrainerState.PAUSED, TrainerState.TRAINING)
    return [each._asdict() for each in quick_and_overnight(plan, computers, own if has_others and is_free else None)]


def _status(view: ChainView, number: int) -> dict[str, Any]:
    job = view.projection.jobs[number]
    phase = phase_of(view.projection, view.now, number)
    sponsor = "you" if view.is_hosted and job.sponsor in view.wallets else view.name(job.sponsor)
    return {
        "number": number,
        "kind": job.kind.name.lower(),
        "phase": phase.label,
        "until": phase.until,
        "sponsor": {"name": sponsor, "account": job.sponsor},
        "is_canceled": bool(job.canceled_at),
        "is_own": job.sponsor in view.wallets,
        "reward_wei": str(job.reward),
        "ended": printable(end_reason(view.history, number)[:300]) if job.ended_at else "",
        "ended_at": job.ended_at,
        "work_end": job.work_end,
        "is_open": not (job.ended_at or job.canceled_at) and (not job.started_at or view.now < job.work_end),
    }


def _policy(view: ChainView, number: int) -> CampaignPolicy | None:
    return view.load(download_policy, *policy_source(view.history, number)).value


def _campaign_row(view: ChainView, number: int) -> dict[str, Any]:
    policy = _policy(view, number)
    job = view.projection.jobs[number]
    return {
        "title": policy and policy.title,
        "count": sum(each.job_id == number for each in view.projection.submissions.values()),
        "items": intake_of(view.history, number).live_items,
        "items_wanted": policy and policy.wanted_items(job.reward - job.validator_fee),
    }


def _contributions(view: ChainView, number: int) -> dict[str, Any] | None:
    """Return what a campaign keeps by person and by group, or None if this machine has not fetched the campaign."""
    index = view.index_of(number)
    if index is None:
        return None
    review, collection = Review(index, view.names, view.is_hosted), index.collection
    is_judged_here = collection.terms.has_judgments and collection.state.sponsor in view.wallets
    people = sorted(review.people(), key=lambda each: -each.kept)
    return {
        "has_recordings": index.collection.terms.has_recordings,
        "people": [asdict(each) | {"name": view.name(each.contributor or each.invitation)} for each in people],
        "groups": review.groups()[:MAX_GROUPS],
        "judging": describe_judging(review) if is_judged_here else None,
    }


def _campaign_details(view: ChainView, number: int) -> dict[str, Any]:
    job = view.projection.jobs[number]
    result = view.projection.rewards.get(number)
    awarded = result.total if result else 0
    ended = view.history.latest(JobEnded, job_id=number)
    return _coverage(view, number) | {
        "can_review": bool(result if job.ended_at else job.started_at) and job.sponsor in view.wallets,
        "contributions": _contributions(view, number),
        "awarded_wei": str(awarded),
        "validator_fee_wei": str(job.reward - awarded - ended.refund if ended else job.validator_fee),
        "refunded_wei": ended and str(ended.refund),
        "opening_fee_wei": str(opening_event(view.history, number).opening_fee),
        "pay": _pay_by_contributor(view, number),
    }


def _scores(view: ChainView, number: int) -> Scores | None:
    result = view.projection.rewards.get(number)
    return view.load(download_scores, result.evidence_cid).value if result else None


def _pay_by_contributor(view: ChainView, number: int) -> dict[str, Any] | None:
    """Return what a campaign has awarded to its local and best paid contributors, or None without its scores."""
    scores = _scores(view, number)
    if scores is None:
        return None
    earned, accepted, submitted = Counter[str](), Counter[str](), Counter[str]()
    for each in scores.submissions:
        earned[each.contributor] += each.amount
        accepted[each.contributor] += len(each.buckets) - each.buckets.count(0)
        submitted[each.contributor] += len(each.buckets)
    own = {wallet.lower() for wallet in view.wallets}
    shown = sorted(earned, key=lambda each: (each not in own, -earned[each]))[:MAX_CONTRIBUTORS]
    rows = [
        {
            "name": view.name(account),
            "account": account,
            "accepted": accepted[account.lower()],
            "submitted": submitted[account.lower()],
            "earned_wei": str(earned[account.lower()]),
            "claimed_wei": str(view.projection.claimed.get((number, account), 0)),
        }
        for account in map(to_checksum_address, shown)
    ]
    return {"contributors": rows, "others": len(earned) - len(rows)}


def _coverage(view: ChainView, number: int) -> dict[str, Any]:
    policy = _policy(view, number)
    scores = _scores(view, number)
    groups = campaign_coverage(policy, scores.groups if scores else ()) if policy else []
    return {"has_wants": bool(policy and policy.wants), "groups": [group._asdict() for group in groups[:MAX_GROUPS]]}
