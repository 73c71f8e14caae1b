"""Make the collection of a campaign of an earlier release.

Each step adds only what the collection lacks. It can therefore be repeated, also after the host has gone on, and never
replaces a later decision.
"""

import contextlib
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from pathlib import Path

import msgspec

from hydra_node.collection.entries import (
    Arrived,
    Assessed,
    Decided,
    Entry,
    Round,
    Submitted,
    Terms,
    UploadWithdrawn,
    Voted,
)
from hydra_node.collection.folder import Collection
from hydra_node.collection.review.earlier import DamagedReviewError, OldReview, SubmissionName
from hydra_node.collection.state import CollectionState
from hydra_node.datasets import items, sealed
from hydra_node.datasets.columns import LIST_KINDS, Column, check_columns
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Listener
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.migration.campaigns import OldCampaign, OldUpload
from hydra_node.hosting.migration.old_files import OldBlocks, node_folders
from hydra_node.ipfs.ipld import large_nodes, unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.policy import MAX_POLICY_BYTES, CampaignPolicy, InvalidPolicyError, PostedPrompts
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.storage.withdrawals import withdrawn_from
from hydra_node.system.terminal import pluralize

_PROGRESS_EVERY = 20

_log = logging.getLogger(__name__)


class _Policy(msgspec.Struct, frozen=True, kw_only=True):
    """What a collection needs of a policy. This release's validators would refuse some policies of 0.5."""

    title: str
    columns: tuple[Column, ...]
    license: str
    consent: str
    languages: tuple[str, ...] = ()
    reference: str = ""
    reference_lineage: Lineage = Lineage()
    prompts: PostedPrompts | None = None


def fill_collection(folder: HostFolder, campaign: OldCampaign, report: Listener) -> list[str]:
    """Put all that a host's home has of a campaign into its collection, and return what could not be read, in words.

    Raises:
        HydraError: The campaign's policy cannot be read, so it has no collection.
    """
    blocks = OldBlocks(node_folders(folder))
    policy = _read_policy(blocks, campaign.policy)
    collection = folder.collections.create(_terms(campaign, policy))
    # No later campaign can collect lists. A collection with uploads or a round may have been reopened since.
    has_lists = any(column.kind in LIST_KINDS for column in policy.columns)
    if (campaign.is_closed or has_lists) and not (collection.uploads() or collection.state.rounds):
        collection.close()
    review, problems = _read_review(folder, campaign)
    filling = _Filling(folder, collection, campaign, policy, blocks, review)
    filling.add_round()
    parts = {"prompts": filling.add_prompts, "examples": filling.add_examples, "final scores": filling.add_scores}
    for part, add in parts.items():
        try:
            add()
        except HydraError as error:
            problems.append(f"its {part} cannot be read ({error.what})")

    lost = []
    for done, upload in enumerate(campaign.uploads):
        if done % _PROGRESS_EVERY == 0:
            report(Busy(f"copying campaign {campaign.number}: {done:,} of {len(campaign.uploads):,} submissions"))
        try:
            filling.add_upload(upload)
        except HydraError as error:
            if not review.is_rejected(upload.submission):  # a member can announce data that never existed
                lost.append(error.what)
    if lost:
        problems.append(f"{pluralize(len(lost), 'submission')} cannot be read ({lost[0]})")
    return problems


def _read_policy(blocks: OldBlocks, cid: str) -> _Policy:
    try:
        policy = msgspec.json.decode(blocks.cat(Cid.parse(cid), MAX_POLICY_BYTES), type=_Policy)
        check_columns(policy.columns)
        items.max_bytes(policy.columns)
    except (HydraError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise HydraError(f"its description cannot be read ({error})") from error
    return policy


def _terms(campaign: OldCampaign, policy: _Policy) -> Terms:
    return Terms(
        campaign=campaign.number,
        network=campaign.network,
        sponsor=campaign.sponsor,
        title=policy.title,
        columns=policy.columns,
        license=policy.license,
        consent=policy.consent,
        languages=policy.languages,
        prompted=policy.prompts.columns if policy.prompts else (),
    )


@dataclass
class _Filling:
    folder: HostFolder
    collection: Collection
    campaign: OldCampaign
    policy: _Policy
    blocks: OldBlocks
    review: OldReview

    def add_round(self) -> None:
        """Record the campaign's policy and target, from which the collection's next campaign is made."""
        campaign = self.campaign
        fields = msgspec.json.decode(self._cat(campaign.policy)) | {"price_wei": campaign.price_wei}
        fields.pop("sealed", None)  # a hosted network no longer shows submissions to other members
        try:
            policy = CampaignPolicy.from_fields(**fields)
        except InvalidPolicyError as error:
            _log.info("a further campaign after %d can take over only its terms: %s", campaign.number, error)
            return
        first = Round(
            campaign=campaign.number,
            network=campaign.network,
            sponsor=campaign.sponsor,
            policy=policy.to_json().decode(),
            items_wanted=campaign.items_wanted,
            seconds=campaign.seconds,
            is_invited_only=campaign.is_invited_only,
        )
        self.collection.record(lambda state: [] if state.rounds or state.planned else [first])

    def add_prompts(self) -> None:
        if self.policy.prompts and not self.collection.state.prompts:
            self.collection.change_prompts(items.unpack(self._cat(self.policy.prompts.cid)))

    def add_examples(self) -> None:
        reference, lineage = self.policy.reference, self.policy.reference_lineage
        if reference and self.collection.state.examples is None:
            withdrawn = withdrawn_from(self.folder.collections, lineage)
            examples = compress(items.unpack(self._cat(reference)), lineage.rows_outside(withdrawn))
            self.collection.add_examples(list(examples), lineage.without(withdrawn), reference)

    def add_scores(self) -> None:
        if self.campaign.scores:
            try:
                document = large_nodes.read(Cid.parse(self.campaign.scores), self.blocks.block).value
                self.review.add_scores(_revealed(self.campaign), Scores.read(document))
            except HydraError:
                if not any(each.paid_wei for each in self.review.assessed.values()):  # a review of 0.6 has them too
                    raise

    def add_upload(self, old: OldUpload) -> None:
        upload = self.collection.state.with_commitment(old.contributor, old.commitment)
        if old.withdrawn_at:
            if upload is None:
                self.collection.record(lambda state: self._withdrawal(old, max(state.uploads, default=0) + 1))
            elif not upload.withdrawn:
                self.collection.withdraw([upload.number])
            return
        if upload is None:
            found, payload = self._read_items(old)
            upload = self.collection.receive(found, old.contributor, payload, old.commitment, is_new=False)
        number = upload.number
        self.collection.record(lambda state: self._news(state, old, number))

    def _read_items(self, old: OldUpload) -> tuple[Sequence[items.Item], str]:
        """Return an upload's items, and the CID that they have when they are packed."""
        data, payload = self._cat(old.payload), old.payload
        if sealed.is_sealed(data):
            data = sealed.unseal(data, Cid.parse(payload), self.blocks.nodes)
            payload = str(unixfs.cid_of(data))
        found = items.unpack(data)
        if len(found) != old.items:
            raise MalformedSubmissionError(f"{payload} has {len(found)} items instead of {old.items}")
        return found, payload

    def _news(self, state: CollectionState, old: OldUpload, number: int) -> list[Entry]:
        upload = state.uploads[number]
        if upload.withdrawn or upload.received.commitment != old.commitment.hex():
            return []
        entries = list(self.review.entries(old.submission, number))
        if old.is_revealed:
            entries.append(Submitted(upload=number, submission=old.submission, invitation=old.invitation))
        is_paid = upload.assessed and upload.assessed.paid_wei
        known = {Submitted: upload.submitted, Assessed: is_paid, Decided: upload.decided, Voted: upload.voted}
        return [each for each in entries if not known[type(each)] and each != upload.assessed]

    def _withdrawal(self, old: OldUpload, number: int) -> list[Entry]:
        """Return the entries of an upload without items. The host erases whatever file they name from its stores."""
        payload = old.payload if self._is_own_file(old) else str(unixfs.cid_of(old.commitment))
        return [
            Arrived(
                upload=number,
                contributor=old.contributor,
                payload=payload,
                commitment=old.commitment.hex(),
                items=old.items,
                time=old.time,
            ),
            Submitted(upload=number, submission=old.submission, invitation=old.invitation),
            UploadWithdrawn(upload=number, time=min(old.withdrawn_at, int(time.time()))),
        ]

    def _is_own_file(self, old: OldUpload) -> bool:
        """Return whether a withdrawn upload's CID names its items, and nothing else. A member can reveal any CID."""
        if old.payload in self.campaign.wanted_payloads or old.payload in self._sponsors_files:
            return False
        if old.is_relayed:  # the page has computed it
            return True
        with contextlib.suppress(HydraError):
            data = self._cat(old.payload)
            return sealed.is_sealed(data) or len(items.unpack(data)) == old.items
        return False

    @cached_property
    def _sponsors_files(self) -> set[str]:
        """The CIDs of the examples and the prompts of all campaigns, which are packed like an upload."""
        files = set()
        for cid in self.campaign.all_policies:
            with contextlib.suppress(HydraError):  # that campaign's own turn reports it
                policy = _read_policy(self.blocks, cid)
                files |= {policy.reference, policy.prompts.cid if policy.prompts else ""}
        return files

    def _cat(self, cid: str) -> bytes:
        return self.blocks.cat(Cid.parse(cid), items.MAX_PAYLOAD_BYTES)


def _revealed(campaign: OldCampaign) -> list[SubmissionName]:
    uploads = (each for each in campaign.uploads if each.is_revealed)
    return [SubmissionName(each.submission, each.contributor, each.payload, each.items) for each in uploads]


def _read_review(folder: HostFolder, campaign: OldCampaign) -> tuple[OldReview, list[str]]:
    """Return what the databases of a host's home know about a campaign, and a sentence for each that is damaged."""
    name, review, problems = Path("reviews", f"{campaign.network}.sqlite"), OldReview(), []
    # The owner's comes last, so that its decisions replace the page's copies of them.
    for file in filter(Path.exists, (each / name for each in [*node_folders(folder), folder.path.parent])):
        try:
            review.add_database(file, _revealed(campaign))
        except DamagedReviewError as error:
            problems.append(error.what)
    return review, problems
