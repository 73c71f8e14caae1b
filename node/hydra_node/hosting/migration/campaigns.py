"""List the campaigns of an earlier release with their uploads, from the chain's events and the page's own records."""

import logging
from collections import defaultdict
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings import events
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.migration import host_files
from hydra_node.hosting.migration.history import OldHistory
from hydra_node.hosting.migration.old_files import node_folders
from hydra_node.system import filesystem

_log = logging.getLogger(__name__)


class OldUpload(msgspec.Struct, frozen=True, kw_only=True):
    """The items that one person has sent to a campaign at once.

    Attributes:
        payload: The CID of the items as the sender has named it, or "" if that never happened.
        time: The chain time of its arrival.
        submission: Its ID on the chain, or 0 if it never got there.
        is_revealed: Whether validators could learn of the payload.
        is_relayed: Whether the host's page has thanked for it.
        withdrawn_at: The chain time of its withdrawal, or 0.
    """

    contributor: str
    commitment: bytes
    payload: str
    items: int
    time: int
    submission: int = 0
    invitation: str = ""
    is_revealed: bool = False
    is_relayed: bool = False
    withdrawn_at: int = 0


class OldCampaign(msgspec.Struct, frozen=True, kw_only=True):
    """What a chain knows of a campaign.

    Attributes:
        network: The name of the chain and its contracts.
        policy: The CID of the campaign's policy.
        scores: The CID of its final scores, or "" if it has none.
        price_wei: What it pays for an item.
        items_wanted: For how many items it can pay.
        seconds: For how long it takes uploads.
        all_policies: The CIDs of the policies of all campaigns on the chain.
        wanted_payloads: The CIDs that a withdrawn upload names, but an upload to any campaign that stands does too.
    """

    number: int
    network: str
    sponsor: str
    policy: str
    scores: str
    price_wei: int
    items_wanted: int
    seconds: int
    is_invited_only: bool
    is_closed: bool
    uploads: tuple[OldUpload, ...]
    all_policies: tuple[str, ...]
    wanted_payloads: frozenset[str]


class _Binary(msgspec.Struct):
    base64: bytes


class _Relayed(msgspec.Struct):
    """The fields that the records of the page's relayer have in both releases."""

    campaign: int
    account: str
    commitment: _Binary
    cid: str
    item_count: int
    created_at: int


def find_campaigns(folder: HostFolder, past: OldHistory) -> Iterator[OldCampaign]:
    """Yield the campaigns that have received data, or are still open."""
    uploads = _find_uploads(folder, past)
    openings = {each.job_id: each for each in past.find(events.JobOpened)}
    jobs = {each.job_id: each.job for each in past.find(events.JobUpdated)}
    results = {each.job_id: each.result.evidence_cid for each in past.find(events.RoundSettled)}
    terms = {each.job_id: each.terms for each in past.find(events.CampaignOpened)}
    standing = {each.payload for found in uploads.values() for each in found if not each.withdrawn_at}
    heir = folder.owner_account() if host_files.is_of_0_5(folder) else ""
    for number, offered in terms.items():
        opened, job = openings[number], jobs.get(number)  # there is no update before a validator has accepted it
        is_closed = bool(job and (job.ended_at or job.canceled_at or 0 < job.work_end <= past.now))
        if uploads[number] or not is_closed:
            yield OldCampaign(
                number=number,
                network=past.network,
                sponsor=heir or opened.sponsor,
                policy=opened.terms.spec_cid,
                scores=results.get(number, ""),
                price_wei=offered.price,
                items_wanted=(opened.terms.reward - opened.terms.validator_fee) // offered.price,
                seconds=opened.terms.duration,
                is_invited_only=offered.invited_only,
                is_closed=is_closed,
                uploads=tuple(uploads[number]),
                all_policies=tuple(openings[each].terms.spec_cid for each in terms),
                wanted_payloads=frozenset(each.payload for each in uploads[number] if each.withdrawn_at) & standing,
            )


def _find_uploads(folder: HostFolder, past: OldHistory) -> defaultdict[int, list[OldUpload]]:
    revealed = {each.submission_id: each.cid for each in past.find(events.Revealed)}
    revoked = {each.submission_id: each.timestamp for each in past.find(events.Revoked)}
    known: dict[tuple[int, str, bytes], OldUpload] = {}
    for commit in past.find(events.Committed):
        key = (commit.job_id, commit.contributor, commit.commitment)
        if key not in known or commit.submission_id in revealed:
            known[key] = OldUpload(
                contributor=commit.contributor,
                commitment=commit.commitment,
                payload=revealed.get(commit.submission_id, ""),
                items=commit.item_count,
                time=commit.timestamp,
                submission=commit.submission_id,
                invitation="" if commit.invitation == ZERO_ADDRESS else commit.invitation,
                is_revealed=commit.submission_id in revealed,
                withdrawn_at=revoked.get(commit.submission_id, 0),
            )
    for each in sorted(_read_relayed(folder, past), key=lambda each: each.created_at):
        account, commitment = each.account, each.commitment.base64
        key = (each.campaign, account, commitment)
        unknown = OldUpload(contributor=account, commitment=commitment, payload="", items=each.item_count, time=0)
        known[key] = replace(known.get(key, unknown), payload=each.cid, time=each.created_at, is_relayed=True)

    # A phone sends its items again if they have not reached the validators. The last attempt stands for all.
    oldest_first = sorted(known.items(), key=lambda pair: pair[1].time)
    last = {(campaign, each.contributor, each.payload): each for (campaign, *_), each in oldest_first}
    uploads = defaultdict[int, list[OldUpload]](list)
    for (campaign, *_), upload in known.items():
        is_last = last[campaign, upload.contributor, upload.payload] is upload
        if upload.payload and (is_last or upload.is_revealed or upload.withdrawn_at):
            uploads[campaign].append(upload)
    return uploads


def _read_relayed(folder: HostFolder, past: OldHistory) -> Iterator[_Relayed]:
    for node in node_folders(folder):
        for file in node.glob(f"relayed/{past.chain}-*/*.secret"):
            try:
                yield msgspec.json.decode(filesystem.read_shared(file), type=_Relayed)
            except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
                _log.warning("%s is damaged, so its upload counts only if the chain has it: %s", file, error)
