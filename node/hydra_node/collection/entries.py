"""The entries of a collection's record. They are a stored format: add fields with defaults, and change none.

An *upload* is the items that one person has sent at once. A collection numbers its uploads from 1, whether or not a
chain ever learns of them. Of several entries of one kind about one upload, the last one holds.
"""

from typing import Any, Literal

import msgspec

from hydra_node.datasets import judgments
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.lineage import Lineage

FORMAT = 2
"""The version of a collection's layout and entries, which every line of its record states."""

StoredRow = dict[str, Any] | None
"""An item's values by column, with a file's path for a recording, a photo or an array. None is a malformed item."""


class _Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="entry", tag=str.lower):
    pass


class Terms(_Entry, frozen=True, kw_only=True):
    """What a collection asks for, and what everybody who gives to it has agreed to.

    Attributes:
        campaign: The ID of its first campaign, which is also the collection's number.
        network: The name of that campaign's chain and contracts.
        sponsor: The account that has opened that campaign.
        prompted: The columns that the sponsor supplies, such as the sentence to read.
        is_bought: Whether it follows a campaign on another machine's chain. Only what validators accept counts in such
            a collection, whereas a host's own also keeps what no validator has scored.
    """

    campaign: int
    network: str
    sponsor: str
    title: str
    columns: tuple[Column, ...]
    license: str
    consent: str
    languages: tuple[str, ...] = ()
    prompted: tuple[str, ...] = ()
    is_bought: bool = False

    @property
    def contributed_columns(self) -> list[Column]:
        """The columns that contributors fill in, as opposed to those that the sponsor supplies as prompts."""
        return [column for column in self.columns if column.name not in self.prompted]

    @property
    def has_texts(self) -> bool:
        """Whether contributors write texts or chat messages, which then need checking for hate speech."""
        return any(column.kind in ("text", "messages") for column in self.contributed_columns)

    @property
    def has_judgments(self) -> bool:
        """Whether contributors judge pairs of answers."""
        return judgments.are_judgments(self.columns)

    @property
    def has_recordings(self) -> bool:
        """Whether contributors record clips, which listeners can then check."""
        return self.recording_column in self.contributed_columns

    @property
    def recording_column(self) -> Column | None:
        """The column with each item's speech, or None if the collection has another kind of data."""
        return next((each for each in with_role(self.columns, "input") if each.kind == "audio"), None)

    @property
    def text_column(self) -> Column | None:
        """The column with what is said in each item's recording, if there is one."""
        return next(iter(with_role(self.columns, "completion")), None) if self.recording_column else None

    @property
    def has_free_speech(self) -> bool:
        """Whether people speak without a text, as when they describe a picture, so that the items wait for one."""
        return self.recording_column is not None and self.text_column is None


class Examples(_Entry, frozen=True, kw_only=True):
    """The sponsor's own examples, which are part of the dataset. A later entry replaces an earlier one.

    Attributes:
        lineage: Who gave them, if an earlier campaign did.
        payload: The CID under which the campaign's validators read them.
    """

    rows: tuple[StoredRow, ...]
    lineage: Lineage = Lineage()
    payload: str = ""


class Closed(_Entry, frozen=True):
    """The collection takes no more uploads."""


class NextRound(_Entry, frozen=True, kw_only=True, tag="planned"):
    """The collection is open, and is about to get a further campaign.

    Attributes:
        sponsor: The account that opens the campaign.
        policy_hash: The hash of the campaign's policy in hexadecimal, by which the host recognizes it.
        items_wanted: How many items the whole collection should keep.
        seconds: For how long the campaign takes uploads.
    """

    sponsor: str
    policy_hash: str
    items_wanted: int
    seconds: int


class Round(_Entry, frozen=True, kw_only=True):
    """A campaign that scores and pays for the collection's uploads from now on.

    Attributes:
        campaign: Its ID, which no other campaign of the host has had, on any chain.
        network: The name of its chain and contracts.
        sponsor: The account that has opened it.
        policy: Its policy as JSON, from which that of the next campaign is made.
        items_wanted: How many items the whole collection should keep.
        seconds: For how long it takes uploads.
        is_invited_only: Whether it refuses members whom the sponsor has not invited.
    """

    campaign: int
    network: str
    sponsor: str
    policy: str
    items_wanted: int
    seconds: int
    is_invited_only: bool = True


class PromptsChanged(_Entry, frozen=True, kw_only=True, tag="prompts"):
    """A change of the prompts, such as sentences to read. A prompt is known by its index, and never changes.

    Attributes:
        added: New prompts, with the `Terms.prompted` columns. They get the next indices.
        retired: The indices of those that are no longer offered. An answer to one is still taken.
        restored: The indices of those that are offered again.
    """

    added: tuple[StoredRow, ...] = ()
    retired: tuple[int, ...] = ()
    restored: tuple[int, ...] = ()


class AnswerModels(_Entry, frozen=True, kw_only=True, tag="models"):
    """Which models have written the two answers of each pair, by its hexadecimal `pair_key`. No judge may learn it."""

    pairs: dict[str, tuple[str, str]]


class AboutUpload(_Entry, frozen=True, kw_only=True):
    """The base class of the entries about the upload with the number `upload`."""

    upload: int


class Items(AboutUpload, frozen=True, kw_only=True):
    """The items of an upload, which the next `Arrived` stores. They are apart, so that a withdrawal can erase them."""

    rows: tuple[StoredRow, ...]


class Arrived(AboutUpload, frozen=True, kw_only=True):
    """The arrival of an upload.

    Attributes:
        contributor: The account of the person who gave it, who has thereby accepted the `Terms`.
        payload: The CID of the items as they were sent, by which a withdrawal finds other copies. It is "" while the
            collection knows the upload only from a chain, on which anybody can name any CID.
        commitment: The hash under which the upload is announced on the chain, in hexadecimal.
        items: The number of items.
        time: When it arrived, in Unix seconds.
        origins: If its items are from an earlier upload that was withdrawn in part or brought back: for each, the first
            commitment of the upload with which it arrived, and its index there.
        undos: How often a withdrawal of its items has been undone.
        seconds: The length of each item's recording, if the items have one.
    """

    contributor: str
    payload: str
    commitment: str
    items: int
    time: int
    origins: tuple[tuple[str, int], ...] = ()
    undos: int = 0
    seconds: tuple[float, ...] = ()


class Submitted(AboutUpload, frozen=True, kw_only=True):
    """The chain has an upload under the ID `submission`.

    Attributes:
        invitation: The key with which the chain has admitted it, if any.
        payload: The CID that the chain names for its items.
    """

    submission: int
    invitation: str = ""
    payload: str = ""


class ItemFindings(msgspec.Struct, frozen=True, omit_defaults=True):
    """What programs have found about one item. A field is None until the program that fills it has run.

    Attributes:
        advice: Why a validator would reject the item on its arrival, or "".
        anomaly: How unlike the sponsor's examples the validator found it.
        clip: The validator's measures of a recording, as JSON.
        score: The final score, from 0 for a rejected item to 64.
        score_reason: The reason for that score, or "".
        personal_data: The kinds of personal data in its texts, with commas between them.
        moderation: Likewise, the kinds of harmful text.
    """

    advice: str | None = None
    anomaly: int | None = None
    clip: str | None = None
    score: int | None = None
    score_reason: str | None = None
    personal_data: str | None = None
    moderation: str | None = None


class Assessed(AboutUpload, frozen=True, kw_only=True):
    """What programs have found about an upload.

    Attributes:
        items: The findings about each item.
        is_checked: Whether a validator has checked the upload on its arrival.
        rejection: Why validators reject all of it, or "".
        paid_wei: Its pay as a decimal number, or None before the final scores.
    """

    items: tuple[ItemFindings, ...]
    is_checked: bool = False
    rejection: str = ""
    paid_wei: str | None = None


class Screened(AboutUpload, frozen=True, kw_only=True):
    """What a search of an upload's texts has found, by the item's index. `kind` is a field of `ItemFindings`."""

    kind: Literal["personal_data", "moderation"]
    flags: dict[int, str]


class Decision(msgspec.Struct, frozen=True, omit_defaults=True):
    """The sponsor's `verdict` on one item, which is "keep" or a reason to drop it, and its `corrections`.

    A correction overrules what listeners have written, even if its value is the original one.
    """

    item: int
    verdict: str | None = None
    corrections: tuple[Correction, ...] = ()


class Decided(AboutUpload, frozen=True, kw_only=True):
    """All that the sponsor has decided about an upload. `drop_all` is the reason for dropping all of its items."""

    items: tuple[Decision, ...] = ()
    drop_all: str | None = None


class ClipVote(msgspec.Struct, frozen=True, order=True):
    """The `verdict` of the account `listener` on one recording, at the Unix `time`. See `status.ItemVerdict`."""

    item: int
    listener: str
    verdict: str
    time: int = 0


class Voted(AboutUpload, frozen=True, kw_only=True):
    """All votes on the recordings of an upload, including the skips."""

    votes: tuple[ClipVote, ...] = ()


class VoteCast(AboutUpload, frozen=True, kw_only=True, tag="vote"):
    """One further vote on a recording of an upload, which does not count if its listener has voted on that before."""

    vote: ClipVote


class UploadWithdrawn(AboutUpload, frozen=True, kw_only=True, tag="withdrawn"):
    """The person who gave an upload has taken it back at the Unix `time`, apart from the items that have `stayed`.

    Those are given by their indices, and have become an upload of their own.

    Attributes:
        selected: What it had in the dataset, as `status.selected` returns it, so that the dataset's identity stays.
        left_out: The items that the sponsor had dropped or corrected, which a host may move to another upload.
    """

    time: int
    stayed: tuple[int, ...] = ()
    selected: tuple[tuple[int, str | None], ...] | None = None
    left_out: tuple[int, ...] = ()


class ArchivePart(msgspec.Struct, frozen=True, omit_defaults=True):
    """A stretch of one of the organizer's own recordings, from `start` to `end` in seconds.

    Attributes:
        clip: The path of the file with its sound.
        speaker: The name of the person who speaks, if that is known.
        tier: If the part is an empty segment of an ELAN file, or a piece of one: the segment's tier.
        annotation: The ID of that segment.
    """

    clip: str
    start: float
    end: float
    speaker: str = ""
    tier: str = ""
    annotation: str = ""


SegmentName = tuple[str, str]
"""The tier and the ID of a segment in an ELAN file."""


class Archived(_Entry, frozen=True, kw_only=True):
    """Parts of a recording that the organizer has added. A later entry with the same `key` adds further ones.

    Attributes:
        key: A random number from 2**31, below 2**32. In a dataset's lineage, it takes the place of a submission's.
        name: The recording's path within the organizer's folder, with slashes.
        source: An ID of its file, which does not reveal the name.
        seconds: How much of the recording has been read.
        document: The ELAN file whose empty segments the parts are, if there is one. A later entry has it only if it
            is a new version.
        moved: The segments of the earlier entries' parts in that version, by the index of the part. An ID of "" means
            that the part has none there.
        is_whole: Whether no further part follows.
    """

    key: int
    name: str
    source: str
    seconds: float = 0.0
    parts: tuple[ArchivePart, ...] = ()
    document: str = ""
    moved: dict[int, SegmentName] = {}
    is_whole: bool = False


class ArchiveRemoved(_Entry, frozen=True, kw_only=True, tag="removed"):
    """The organizer has taken the recording with this `key` out of the collection, at the Unix `time`."""

    key: int
    time: int


class Drafted(_Entry, frozen=True, kw_only=True):
    """The `text` that a `model` has heard in the file `clip`, and its `confidence` from 0 to 1, if it gives one."""

    clip: str
    text: str
    confidence: float | None = None
    model: str = ""


class Written(_Entry, frozen=True, kw_only=True):
    """What a person has heard in the file `clip`. Of one person's entries about one clip, the last one holds.

    Attributes:
        author: The person's account, or "" for the organizer, who has the last word.
        text: The words. It is "" if the clip has none that can be written down, and None if the person cannot tell.
        time: When it was written, in Unix seconds.
    """

    clip: str
    author: str
    text: str | None
    time: int


class AuthorsIgnored(_Entry, frozen=True, kw_only=True, tag="ignored"):
    """The `accounts` of the people whose texts and votes do not count, because the organizer has removed them."""

    accounts: tuple[str, ...] = ()


class ConsentSpoken(_Entry, frozen=True, kw_only=True, tag="consent"):
    """The files in which somebody says what people agree to, in the order of playing."""

    clips: tuple[str, ...] = ()


class Erased(msgspec.Struct, frozen=True):
    """Another thread or process has erased entries that a reader has seen. This is never stored itself.

    Attributes:
        uploads: The numbers of the withdrawn uploads whose items and decisions are gone.
        clips: The files whose drafts and texts are gone.
    """

    uploads: frozenset[int]
    clips: frozenset[str]


TextEntry = Archived | ArchiveRemoved | Drafted | Written | AuthorsIgnored
UploadEntry = Items | Arrived | Submitted | Assessed | Screened | Decided | Voted | VoteCast | UploadWithdrawn
_SponsorEntry = Terms | Examples | Closed | NextRound | Round | PromptsChanged | AnswerModels | ConsentSpoken
Entry = _SponsorEntry | UploadEntry | TextEntry
