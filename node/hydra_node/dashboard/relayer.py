"""Sponsored submissions, for contributors that hold neither tokens nor ether."""

import threading

from hydra_node.campaigns.submit import commit_for
from hydra_node.chain.contracts.actions import max_submission_fee
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.dashboard.submissions import StoredSubmission
from hydra_node.errors import HydraError


class RelayRefusedError(HydraError):
    """The relayer cannot pay for a transaction."""


class Relayer:
    """A wallet that sends the commitment, reveal and claim of others' submissions. Blocking and thread-safe.

    Args:
        client: Client with the paying wallet.
        budget: Limit in wei on all fees and unreturned bonds that the wallet has paid for others. Spending is read
            from the chain, so a restart does not reset it.
    """

    def __init__(self, client: ChainClient, budget: int) -> None:
        self._client = client
        self._budget = budget
        self._lock = threading.Lock()
        self._sent: set[int] = set()  # includes front-run commitments, which count toward the budget to bound gas

    def sponsors(self, stored: StoredSubmission, number: int | None) -> bool:
        """Return whether the wallet paid for submission `number`, or can afford one that has no number yet."""
        client, history = self._client, self._client.history
        history.refresh()
        commits = [
            each
            for each in history.find("Committed")
            if each.args["payer"] == client.address or each.args["submissionId"] in self._sent
        ]
        paid = {each.args["submissionId"]: each.args for each in commits if each.args["contributor"] != client.address}
        if number is not None:
            return number in paid
        bonds = {each.args["jobId"]: each.args["terms"].bond for each in history.find("CampaignOpened")}
        returned = {each.args["submissionId"] for each in history.find("BondSettled", returned=True)}
        spent = sum(args["fee"] + (0 if key in returned else bonds[args["jobId"]]) for key, args in paid.items())
        cost = bonds[stored.campaign] + max_submission_fee(client, stored.campaign)
        return bool(cost <= min(self._budget - spent, client.token.balance_of(client.address)))

    def send(self, stored: StoredSubmission, number: int | None, call: ContractCall, signature: bytes) -> None:
        """Commit with the contributor's `signature` if there is no `number` yet, and otherwise send `call`.

        Raises:
            RelayRefusedError: The budget is exhausted, or an earlier transaction is pending.
            RevertedError: The signature is invalid or the action is not due.
        """
        client = self._client
        assert client.sender is not None
        with self._lock:
            # The budget does not include a commitment until it is mined.
            nonces = {client.rpc.request("eth_getTransactionCount", client.address, at) for at in ("latest", "pending")}
            if len(nonces) > 1:
                raise RelayRefusedError("the relayer has a pending transaction", remedy="try again soon")
            if not self.sponsors(stored, number):
                raise RelayRefusedError("the relayer's budget is exhausted", remedy="submit again with your own tokens")
            if number is None:
                self._sent.add(commit_for(client, stored.campaign, stored.account, stored.commitment, signature))
            else:
                client.sender.send(call)
