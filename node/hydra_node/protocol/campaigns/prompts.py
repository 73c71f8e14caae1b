"""A campaign's prompts: the sentences to read, questions to answer or items to label that its sponsor has posted.

A prompt is a partial row, with only the columns that the sponsor supplies. An answer is a complete row, which repeats
its prompt's cells byte for byte. So a dataset can be built from the submissions alone.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.errors import InvalidDataError, MalformedSubmissionError
from hydra_node.datasets.items import Cells, Item
from hydra_node.datasets.splitting import MIN_SENTENCES, is_test_sentence
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.documents import FETCH_TIMEOUT
from hydra_node.protocol.campaigns.policy import CampaignPolicy, PostedPrompts
from hydra_node.protocol.campaigns.row_view import RowView

MAX_PROMPTS_BYTES = 64 * 2**20
"""The most bytes in all prompts of a campaign together.

They are limited because every contributor's computer, and every server through which phones submit, downloads them all.
"""
_BYTES_PER_ENTRY = 128  # that Python needs to hold and to index a prompt


@dataclass(frozen=True)
class Prompts:
    """The partial rows that a sponsor posts for contributors to complete, such as sentences that lack a recording.

    A prompt is identified by its index in `posted`.

    Attributes:
        view: All columns of the campaign.
        names: The names of the columns that the sponsor supplies.
        posted: The distinct prompts, each encoded as an item with only those columns.
        may_change: Whether the sponsor may give further prompts to invited contributors, as on a host's page.
    """

    view: RowView
    names: tuple[str, ...]
    posted: tuple[Item, ...]
    may_change: bool = False

    @classmethod
    def of(cls, view: RowView, names: Sequence[str], answers: Iterable[Item]) -> Self:
        """Extract the distinct prompts from the complete rows `answers`, keeping the columns with these `names`."""
        empty = cls(view, tuple(names), ())
        return cls(view, empty.names, tuple(dict.fromkeys(map(empty.prompt_in, answers))))

    def __len__(self) -> int:
        return len(self.posted)

    @cached_property
    def columns(self) -> tuple[Column, ...]:
        """The columns of the campaign whose values the sponsor supplies in each prompt."""
        return tuple(column for column in self.view.columns if column.name in self.names)

    @cached_property
    def answer_columns(self) -> tuple[Column, ...]:
        """The columns of the campaign that a contributor fills in, including group columns such as a dialect."""
        return tuple(column for column in self.view.columns if column.name not in self.names)

    @property
    def sentences(self) -> list[str]:
        """The text of each prompt if contributors read the prompts aloud, and otherwise an empty list.

        Raises:
            InvalidDataError: A prompt is malformed.
        """
        texts = with_role(self.columns, "completion")
        if not texts or all(column.kind != "audio" for column in self.answer_columns):
            return []
        return [items.parse(self.columns, prompt)[texts[0].name] for prompt in self.posted]

    @cached_property
    def test_indices(self) -> frozenset[int]:
        """The indices of the sentences that are held out to test a speech recognizer.

        The set is empty if the campaign has only a few prompts, such as the ten digits, since all of those must be
        trained on.
        """
        sentences = self.sentences if len(self) >= MIN_SENTENCES else []
        return frozenset(index for index, text in enumerate(sentences) if is_test_sentence(text))

    @property
    def nbytes(self) -> int:
        """The approximate number of bytes that the prompts take in memory."""
        return sum(len(prompt) + _BYTES_PER_ENTRY for prompt in self.posted)

    def row(self, index: int) -> Cells:
        """Return the values of the prompt at `index`, by column name. Raises InvalidDataError if it is malformed."""
        return items.decode(self.columns, self.posted[index])

    def prompt_in(self, item: Item) -> Item:
        """Return the prompt that the complete row `item` answers, which is that row with only the sponsor's columns.

        Raises InvalidDataError if the item is malformed.
        """
        cells = items.split(self.view.columns, item)
        return items.join(cells[column.name] for column in self.columns)

    def find(self, item: Item) -> int | None:
        """Return the index of the posted prompt that an untrusted item answers, or None if there is none."""
        try:
            return self._indices.get(self.prompt_in(item))
        except InvalidDataError:
            return None

    def publish(self, ipfs: Blocks) -> PostedPrompts:
        """Store and pin the prompts on IPFS, and return the entry for them in a campaign's policy. Blocking."""
        return PostedPrompts(columns=self.names, cid=str(ipfs.add(items.pack(self.posted))), count=len(self))

    @cached_property
    def indices_by_hash(self) -> dict[str, int]:
        """The index of each prompt by its `hash_of`."""
        return {hash_of(prompt): index for index, prompt in enumerate(self.posted)}

    @cached_property
    def _indices(self) -> dict[Item, int]:
        return {prompt: index for index, prompt in enumerate(self.posted)}


def hash_of(prompt: Item) -> str:
    """Return the hash by which a browser knows a prompt, whatever its index."""
    return hashlib.sha256(prompt).hexdigest()


def download_prompts(ipfs: Blocks, policy: CampaignPolicy, timeout: float | None = FETCH_TIMEOUT) -> Prompts:
    """Download the prompts of a campaign, whose `policy` must have some. Blocking.

    The values of a prompt are checked only when `Prompts.row` reads them. Validators check all prompts, in a sandbox.

    Raises:
        StorageError: The prompts are unavailable or too large.
        MalformedSubmissionError: They are malformed, or their number differs from that in the policy.
    """
    declared = policy.prompts
    assert declared is not None
    packed = ipfs.cat(Cid.parse(declared.cid), MAX_PROMPTS_BYTES, timeout=timeout)
    prompts = Prompts(
        policy.view, declared.columns, items.unpack(packed, max_items=declared.count), declared.may_change
    )
    distinct = len(set(prompts.posted))
    # A prompt is known by its index, so a repeated one would have two, and its answers would be counted for only one.
    if distinct != declared.count:
        raise MalformedSubmissionError(f"the campaign has {distinct} distinct prompts", expected=str(declared.count))
    return prompts
