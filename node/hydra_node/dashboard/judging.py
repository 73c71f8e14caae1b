"""The JSON with which the dashboard shows judged answers: which model wins, and where people disagree."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from hydra_node.collection.judged import JudgedPair
from hydra_node.collection.review.display import escape_invisible
from hydra_node.collection.review.submissions import PAGE_ITEMS, Review
from hydra_node.datasets.judgments import Choice, prompt_text
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.protocol.campaigns.agreement import JUDGES_PER_PAIR


def describe_judging(review: Review) -> dict[str, Any]:
    """Return the figures of a campaign in which people judge answers, for its page."""
    pairs = review.pairs()
    return {
        "pairs": len(pairs),
        "lacking_judges": sum(len(each.judgments) < JUDGES_PER_PAIR for each in pairs),
        "decided": sum(each.verdict in (Choice.A, Choice.B) for each in pairs),
        "contested": sum(each.is_contested for each in pairs),
        "written": sum(bool(judgment.written) for each in pairs for judgment in each.judgments),
        "guessers": [(review.label_of(account), count) for account, count in review.guessers().items()],
        "models": [each._asdict() | {"model": escape_invisible(each.model)} for each in review.model_shares()],
    }


def describe_disagreements(review: Review, groups: Mapping[str, str], start: int) -> dict[str, Any]:
    """Return one page of the contested pairs, after skipping `start`. See `Review.pairs` for the `groups`."""
    contested = review.disagreements(groups)
    return {
        "total": len(contested),
        "between_groups": sum(bool(each.opposed_groups) for each in contested),
        "pairs": [_pair(each) for each in contested[start : start + PAGE_ITEMS]],
    }


def groups_by_code(folder: HostFolder) -> dict[str, str]:
    """Return a group for each of a host's people by account, if they have joined with several codes. Blocking."""
    if not folder.people_file.exists():
        return {}
    names = MemberBook.load(folder.members_file).invitation_names()
    with PeopleStore.opened(folder.people_file) as book:
        groups = {
            each.account: f"joined with “{names.get(each.invitation, each.invitation)}”" for each in book.everybody()
        }
    return groups if len(set(groups.values())) > 1 else {}


def _pair(pair: JudgedPair) -> dict[str, Any]:
    def counted(votes: Counter[Choice]) -> list[int]:
        return [votes[each] for each in Choice]

    groups = [(escape_invisible(name), *counted(votes)) for name, votes in pair.votes_by_group().items()]
    return {
        "prompt": escape_invisible(prompt_text(pair.prompt)),
        "answers": list(map(escape_invisible, pair.answers)),
        "votes": [*groups, ("Everybody", *counted(pair.votes))],
        "has_opposed_groups": bool(pair.opposed_groups),
    }
