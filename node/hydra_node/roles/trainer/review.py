"""A trainer's check of a proposed result, while it can still be appealed."""

from hydra_node.chain.bindings.events import ResultProposed, RoundOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.ipfs.errors import StorageError
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.head import head_of
from hydra_node.protocol.jobs.segments import InvalidEvidenceError, certified_samples


def find_problem(host: Host, client: ChainClient, proposed: ResultProposed) -> str:
    """Describe how a result slashes or underpays this trainer, or return "" if it does neither. Blocking."""
    culprits = {penalty % 2**160 for penalty in proposed.result.penalties}
    if int(client.address, 16) in culprits:
        return "slashes this trainer"
    try:
        return _underpayment(host, client, proposed)
    except (StorageError, settlements.InvalidSettlementError, InvalidEvidenceError) as error:
        return f"could not be checked ({error.what})"


def _underpayment(host: Host, client: ChainClient, proposed: ResultProposed) -> str:
    """Describe how a result falls short of the certified steps, or of the pay for this trainer's samples."""
    document, me = settlements.read(host.ipfs, proposed), client.address
    (opened,) = client.history.find(RoundOpened, job_id=proposed.job_id, round=proposed.round)
    head = head_of(client.history, proposed.job_id, before=opened)
    if document.steps < head.step:
        return f"pays for {document.steps:,} of {head.step:,} certified steps"
    samples = certified_samples(host.ipfs, head.certifications)[host.peer_id]
    paid = document.rewards().get(me.lower(), 0)
    earned = samples * client.training.terms(proposed.job_id).rate_per_sample
    show = client.currency.format
    return f"pays this trainer {show(paid)} instead of {show(earned)}" if paid < earned else ""
