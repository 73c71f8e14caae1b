"""Bring the folder of a host that Hydra 0.5 or 0.6 has written up to this release. Start at `migrate`.

Those releases had no collections. What people gave lay in block stores, the chain said who gave it and who took it
back, and databases held the review. The migration reads all of them without a running host, a peer or a wallet, and
changes none of them.

The chain may be replaced right afterward, so `history` reads it only once, and `campaigns` saves what it says:

    migration/chain.json        the last job's number and everybody's earnings; it shows that the chain has been read
    migration/campaign-N.json   a campaign whose collection is still incomplete

`filling` makes a collection of each such campaign, from the `old_files` and the reviews' databases. `host_files`
converts the members and settings of 0.5.
"""

import logging
import os
from pathlib import Path

import msgspec

from hydra_node.errors import HydraError, NewerFormatError
from hydra_node.events import Busy, Listener, Notice
from hydra_node.hosting.folder import HostFolder
from hydra_node.networks.own_host import MIGRATED_FILE, awaits_migration
from hydra_node.system import filesystem, supervisor

_PENDING = "campaign-*.json"

_log = logging.getLogger(__name__)


class _ChainSummary(msgspec.Struct, frozen=True):
    last_job: int = 0
    earned_wei: dict[str, int] = {}


def migrate(folder: HostFolder, report: Listener) -> None:
    """Give a collection to each campaign of an earlier release, and convert that release's other files. Blocking.

    Call this before any host opens or creates the chain in `folder`, which may also be an unpacked backup. It is quick
    if there is nothing to do. A campaign that cannot be read whole is named in a warning, and the next call tries it
    again.

    Raises:
        HydraError: The host's key is unusable, or a later release has written to a collection.
        OSError: The disk is full, for example. Calling again goes on.
    """
    summary_file = folder.path / MIGRATED_FILE
    if not summary_file.exists():
        summary = _read_chain(folder, report) if awaits_migration(folder.path) else _ChainSummary()
        _save(summary_file, summary)
    # In the order of their numbers, since a campaign's examples may come from an earlier one.
    for file in sorted(summary_file.parent.glob(_PENDING), key=lambda each: (len(each.name), each.name)):
        _collect(folder, file, report)


def last_job_number(folder: HostFolder) -> int:
    """Return the highest number of a job or a campaign on the chain that `migrate` has read, or else 0."""
    return _summary(folder).last_job


def earned_credits(folder: HostFolder) -> dict[str, int]:
    """Return the rewards, in wei by account, that were claimed on the chain that `migrate` has read."""
    return _summary(folder).earned_wei


def _summary(folder: HostFolder) -> _ChainSummary:
    file = folder.path / MIGRATED_FILE
    try:
        return msgspec.json.decode(filesystem.read_shared(file), type=_ChainSummary)
    except FileNotFoundError:
        return _ChainSummary()
    except (msgspec.DecodeError, RecursionError) as error:
        raise HydraError(f"{file} is damaged ({error})", remedy="copy it from a backup, or write {} into it") from None


def _read_chain(folder: HostFolder, report: Listener) -> _ChainSummary:
    from hydra_node.hosting.migration import campaigns, history, host_files  # py-evm is slow to import

    running = supervisor.find(folder.record_file, str)
    if running and running.process.pid != os.getpid():  # the earlier release, whose files must stand still
        supervisor.stop(folder.record_file)
    report(Busy("reading what an earlier release has stored"))
    past = history.read_history(folder, report)
    found = list(campaigns.find_campaigns(folder, past))
    for campaign in found:
        _save((folder.path / MIGRATED_FILE).with_name(_PENDING.replace("*", str(campaign.number))), campaign)
    if found and not (folder.path.parent / "nodes").exists():  # an unpacked backup, without its owner's files
        lacking = "drops" if host_files.is_of_0_5(folder) else "corrections"
        report(Notice(f"WARNING: a backup of that release lacks the {lacking} of your review; only its home has them"))
    host_files.convert(folder, report)
    return _ChainSummary(past.last_job(), past.earned_wei())


def _collect(folder: HostFolder, file: Path, report: Listener) -> None:
    from hydra_node.hosting.migration import campaigns, filling

    try:
        campaign = msgspec.json.decode(filesystem.read_shared(file), type=campaigns.OldCampaign)
        problems = filling.fill_collection(folder, campaign, report)
    except NewerFormatError, OSError:
        raise
    except Exception as error:  # noqa: BLE001  any member of 0.5 could open a campaign, and none may block the host
        _log.info("%s cannot be migrated", file, exc_info=True)
        problems = [str(error) if isinstance(error, HydraError) else repr(error)]
    if not problems:
        filesystem.remove(file)
        return
    text = f"WARNING: the collection of {file.stem.replace('-', ' ')} is incomplete: {'; '.join(problems)}"
    report(Notice(f"{text}. The next start tries again, unless you delete {file}"))


def _save(file: Path, content: msgspec.Struct) -> None:
    filesystem.private_directory(file.parent)
    filesystem.write_private(file, msgspec.json.encode(content))
