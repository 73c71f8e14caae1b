"""Give a host a new chain if its own is damaged, is another release's, or is missing because a backup was restored.

A hosted chain only accounts for things: people, members, links, collections and models are files beside it. So one
mechanism serves damage, upgrades and restores. The old chain is moved aside, and a new one begins, with the numbers and
the credits that the `chain_record` has kept. Running jobs end, open collections get a new campaign, and members follow.
"""

import contextlib
import logging
import sqlite3
import time
from typing import TYPE_CHECKING

from eth_typing import Address
from eth_utils.address import to_canonical_address
from msgspec.structs import replace

from hydra_node.chain.contracts import releases
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.finality import HOSTED_CHAIN
from hydra_node.errors import HydraError, NewerFormatError
from hydra_node.hosting import migration, treasury
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.members import MemberBook
from hydra_node.hosting.recovery.chain_record import ChainRecord, Credits
from hydra_node.system import database, filesystem, release

if TYPE_CHECKING:
    from hydra_node.chain.embedded.evm import EvmChain, GenesisAccount

JOB_COUNT_SLOT = 3
"""Where JobEscrow stores `jobCount`. The host sets it directly, so its contracts are the same as everywhere."""
ON_REQUEST = "its owner has asked for a new one"

_log = logging.getLogger(__name__)


def refuse_newer(folder: HostFolder) -> None:
    """Raise HydraError if a later release has deployed the host's contracts. Call this before anything is written."""
    made_by = Deployment.release_in(folder.deployment_file)
    if release.series_of(made_by) and not (release.is_compatible(made_by) or release.is_older(made_by)):
        raise NewerFormatError.of(folder.path)


def prepare_chain(folder: HostFolder, reason: str = "") -> ChainRecord:
    """Move a stopped host's chain aside if it cannot go on, or for another `reason`. Return the record to go on with.

    Safe to repeat after a crash. Call `migration.migrate` first, which may still need the old chain. Blocking.
    """
    record = ChainRecord.load(folder.chains_file)
    if not record.has_chain and folder.deployment_file.exists():
        record = note_deployment(folder)
    if record.has_chain and (reason := reason or _find_fault(folder, record)):
        _log.warning("the chain is replaced, because %s", reason)
        former = filesystem.private_directory(folder.former_chains / str(record.jobs_before))
        for path in (folder.deployment_file, folder.chain_folder):  # in this order, so that a crash leaves a fault
            if path.exists():
                filesystem.remove(former / path.name)
                filesystem.replace(path, former / path.name)
        for collection in folder.collections.all():
            latest = next(reversed(collection.state.rounds), None) or collection.terms
            if latest.sponsor != folder.owner_account():  # nobody can open a further campaign in a member's name
                collection.close()
        record = record.for_next_chain(reason, _highest_stored_number(folder), time.time())
        record.save(folder.chains_file)
    return record


def load_record(folder: HostFolder) -> ChainRecord:
    """Return the record of a host's chains. For an earlier release's, it has what the migration has found."""
    record = ChainRecord.load(folder.chains_file)
    if record == ChainRecord():
        earned = {account: Credits(earned_wei=wei) for account, wei in migration.earned_credits(folder).items()}
        record = replace(record, last_job=migration.last_job_number(folder), current=earned)
    if not record.first_registry:
        with contextlib.suppress(InvalidDeploymentError, release.OtherReleaseError):  # the chain is then replaced
            record = replace(
                record, first_registry=Deployment.load(folder.deployment_file).address("SubmissionRegistry")
            )
    return record


def note_deployment(folder: HostFolder) -> ChainRecord:
    """Record that the host's chain has got its contracts, and return the record."""
    record = replace(load_record(folder), has_chain=True)
    if record != ChainRecord.load(folder.chains_file):
        record.save(folder.chains_file)
    return record


def genesis(folder: HostFolder, record: ChainRecord) -> dict[Address, GenesisAccount]:
    """Return the accounts with which the host's next chain begins. The treasury owns all ether."""
    from hydra_node.chain.embedded.evm import GenesisAccount  # py-evm takes a third of a second to import

    members = (to_canonical_address(each.account) for each in MemberBook.load(folder.members_file).members)
    accounts = dict.fromkeys(members, GenesisAccount(nonce=record.first_nonce)) if record.first_nonce else {}
    accounts[treasury.account_of(folder)] = GenesisAccount(treasury.TREASURY_WEI, record.first_nonce)
    return accounts


def continue_numbers(chain: EvmChain, deployment: Deployment, record: ChainRecord) -> None:
    """Let the jobs on a chain that has just got its contracts be numbered above those of the host's former chains."""
    if record.jobs_before and not record.has_chain:
        chain.overwrite_storage(
            to_canonical_address(deployment.address("JobEscrow")), JOB_COUNT_SLOT, record.jobs_before
        )


def _find_fault(folder: HostFolder, record: ChainRecord) -> str:
    """Return why the host's chain cannot go on, in words that follow "because", or ""."""
    if not (folder.deployment_file.exists() or folder.chain_folder.exists()):
        return "a backup holds none"
    try:
        deployment = Deployment.load(folder.deployment_file)
        releases.usable_deployment(deployment)
    except release.OtherReleaseError:
        return "its contracts are another release's"
    except HydraError:
        return "the list of its contracts is damaged"
    return _check_database(folder, deployment, record)


def _check_database(folder: HostFolder, deployment: Deployment, record: ChainRecord) -> str:
    from hydra_node.chain.embedded.evm import EvmChain
    from hydra_node.chain.embedded.store import ChainDatabase

    file = folder.chain_folder / "chain.sqlite"
    if not file.exists() or database.is_damaged(file):
        return "its database is damaged"
    with contextlib.closing(ChainDatabase.open(folder.chain_folder)) as stored:
        try:
            chain = EvmChain.open(stored, HOSTED_CHAIN, 0, {})
            state = chain.state(chain.head)
            addresses = {name: to_canonical_address(each) for name, each in deployment.addresses.items()}
            is_whole = all(map(state.get_code, addresses.values()))
            jobs = state.get_storage(addresses["JobEscrow"], JOB_COUNT_SLOT)
        except sqlite3.OperationalError, OSError:  # as on a full disk, which is no damage
            raise
        except Exception:  # noqa: BLE001  py-evm, its tries and RLP each have errors of their own for wrong bytes
            _log.exception("the chain cannot be read")
            return "its database is damaged"
    has_all_jobs = jobs >= max(record.last_job, _highest_stored_number(folder))
    return (
        ""
        if is_whole and has_all_jobs and chain.head.block_number >= record.last_block
        else "it lacks its latest blocks"
    )


def _highest_stored_number(folder: HostFolder) -> int:
    models = (int(each.name) for each in (folder.path / "models").glob("*") if each.name.isdecimal())
    return max([0, *models, *(each.state.campaigns[-1] for each in folder.collections.all())])
