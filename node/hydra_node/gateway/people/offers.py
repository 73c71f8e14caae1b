"""What a host's page offers its people: the open collections, each with its prompts and its room.

Phones know a collection by its number alone. Its campaigns come and go, and its sentences change, without their notice.
"""

from collections import Counter
from functools import lru_cache

import msgspec

from hydra_node.collection.folder import Collection
from hydra_node.collection.index import IndexOf, Tally
from hydra_node.collection.state import CollectionState
from hydra_node.gateway.people import room
from hydra_node.gateway.people.store import PeopleStore, PersonState
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.prompt_assignment import ANSWERED
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.row_view import RowView


class Offers:
    """Answers what phones ask about a host's collections, from their records. The methods block.

    Args:
        book: The network's people.
        index_of: Tells what each collection's review has left out.
    """

    def __init__(self, book: PeopleStore, index_of: IndexOf) -> None:
        self._book = book
        self._index_of = index_of

    def kept(self, collection: Collection) -> Counter[str]:
        """Count by contributor the items of a collection that are neither withdrawn, dropped nor rejected."""
        return self._index_of(collection).tally(Tally.HELD)

    def room(self, collection: Collection, account: str) -> int:
        """Return how many more items the person with this account may give to a collection."""
        wanted = collection.state.items_wanted
        unconfirmed = {each.account for each in self._book.everybody() if each.state is not PersonState.CONFIRMED}
        own = room.largest_share(wanted, self._book.count()) - collection.state.count_given(account)
        return max(0, min(own, room.open_places(wanted, self.kept(collection), unconfirmed, account)))


def prompts_of(collection: Collection) -> Prompts | None:
    """Return all prompts that a collection has ever offered, or None if it has none. Raises DamagedFileError."""
    count = len(collection.state.prompts)
    return _read_prompts(collection, count) if count else None


@lru_cache(maxsize=16)
def _read_prompts(collection: Collection, _count: int) -> Prompts:
    terms = collection.terms
    return Prompts(RowView(terms.columns), terms.prompted, collection.read_prompts())


def count_answers(collection: Collection, account: str, prompts: int) -> bytes:
    """Return for each of a collection's first `prompts` how often it has been answered, as one byte.

    That is `ANSWERED` for a prompt that is not to be offered to `account`: one that it has answered, or a retired one.
    """
    state = collection.state
    counts = {
        at: ANSWERED if account in people else min(len(people), ANSWERED - 1) for at, people in state.answers().items()
    }
    counts |= dict.fromkeys(state.retired, ANSWERED)
    return bytes(counts.get(index, 0) for index in range(prompts))


def with_counts_of(prompts: Prompts, counts: bytes, posted: Prompts, validators_counts: bytes) -> bytes:
    """Raise the `counts` of a collection's `prompts` to a validator's counts of a campaign's `posted` ones."""
    merged = bytearray(counts)
    for key, at in posted.indices_by_hash.items():
        if (index := prompts.indices_by_hash.get(key)) is not None:
            count = validators_counts[at]  # in which an invited person's answer counts twice
            merged[index] = max(merged[index], count if count == ANSWERED else (count + 1) // 2)
    return bytes(merged)


def first_prompts_cid(state: CollectionState) -> str:
    """Return the CID of the prompts with which a collection has begun, under which phones keep their unsent items."""
    posted = _parse_policy(state.rounds[0].policy).prompts
    return posted.cid if posted else ""


def first_instructions(state: CollectionState) -> str:
    """Return the instructions with which a collection has begun, which may be ""."""
    return _parse_policy(state.rounds[0].policy).instructions if state.rounds else ""


@lru_cache(maxsize=64)
def _parse_policy(text: str) -> CampaignPolicy:
    return msgspec.json.decode(text, type=CampaignPolicy)
