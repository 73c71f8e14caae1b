"""The relayer of a public gateway, which takes submissions from anybody, and therefore limits what it spends on them.

New accounts cost nothing, so a limit per account would stop nobody. The limits apply to the total and to IP subnets.

The gateway never has a visitor's key. So an upload first becomes an unsigned draft in memory, and is stored only once
the visitor has signed its commitment.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from hydra_node.campaigns.contributing.admission import (
    Admission,
    commit_authorization,
    find_admission,
    redemption_message,
)
from hydra_node.campaigns.stages import Stage
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import BondSettled, Committed, Invited
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.tx import state_prices
from hydra_node.chain.tx.fees import market_fees
from hydra_node.chain.wallet.signatures import recover_typed_data_signer
from hydra_node.datasets import items
from hydra_node.gateway.data import delegation
from hydra_node.gateway.data.relayer import DAY_SECONDS, RelayedSubmission, Relayer
from hydra_node.gateway.data.uploads import RelayRefusedError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.budget_queue import free_items, intake_of
from hydra_node.protocol.claims import claimed_by

SHARE = 4
"""One IP subnet may use at most 1/`SHARE` of the part of a gateway's budget that the other subnets have not used.

A flood of uploads from n subnets therefore still leaves (1 - 1/`SHARE`)^n of the budget for everybody else.
"""
MAX_CAMPAIGNS = 20
FEE_DIVISOR = 3
"""The gateway's total fees for a campaign stay below the campaign's reward divided by this number.

A sponsor sets its campaign's fees, and could otherwise use them to drain the gateway.
"""
INVITATION_FILLS = 2
"""The gateway pays for at most this many times the items that a campaign's invitation allows, including withdrawn ones.

Withdrawn items no longer count against the invitation, but still count against the campaign's capacity. Without this
limit, one visitor could fill the campaign by submitting and withdrawing again and again.
"""
SUBMISSION_GAS = 950_000
"""The gas that the budget allows for one submission: approval, commitment, reveal, claim and return of the bond."""
_UNFINISHED = (Stage.QUEUED, Stage.COMMITTED, Stage.REVEALED)


class ResourceAmounts(NamedTuple):
    """A gateway's budget, or the cost of a submission to it, in each of three resources.

    Attributes:
        tokens: Fees and bonds, in the token's smallest unit.
        gas: The price of transactions, in wei of ether.
        disk: Stored data, in bytes.
    """

    tokens: int
    gas: int
    disk: int


class BudgetCharge(NamedTuple):
    """What one relayed submission currently counts against a public gateway's budget.

    Attributes:
        subnet: The IP subnet from which the submission came.
        cost: The tokens, gas and disk space that it is charged now. Its fee and gas are charged for one day, its bond
            until that is returned, and its bytes until they are deleted.
        reserved_gas: The wei of ether that the wallet must still hold in order to complete the submission.
    """

    subnet: str
    cost: ResourceAmounts
    reserved_gas: int = 0


def fits_share(used: Counter[str], subnet: str, amount: int, limit: int) -> bool:
    """Return whether an IP subnet may take `amount` more of a limited resource, such as memory or a day's fees.

    A subnet may hold at most 1/`SHARE` of what the other subnets leave, so a flood from a few subnets leaves room for
    others.

    Args:
        used: What each subnet holds already.
        subnet: The subnet that asks.
        amount: What it asks for.
        limit: The total for all subnets.
    """
    left_by_others = limit - (used.total() - used[subnet])
    return SHARE * (used[subnet] + amount) <= left_by_others


def admit(budget: ResourceAmounts, charges: Sequence[BudgetCharge], new: BudgetCharge) -> None:
    """Check that a `new` submission fits into its subnet's share of the gateway's `budget`, beside earlier `charges`.

    Raises:
        RelayRefusedError: The subnet would exceed its share of the tokens, the gas or the disk.
    """
    # This holds for invited visitors too, because anybody can open a campaign and invite itself.
    for index, resource in enumerate(("token", "gas", "disk")):
        used = Counter[str]()
        for each in charges:
            used[each.subnet] += each.cost[index]
        if new.cost[index] and not fits_share(used, new.subnet, new.cost[index], budget[index]):
            raise RelayRefusedError(
                f"your network has used its share of the gateway's {resource} budget", remedy="tell its operator"
            )


@dataclass(frozen=True, slots=True)
class UnsignedUpload:
    """A visitor's validated upload, which a public gateway keeps in memory until the visitor has signed it.

    Attributes:
        submission: The record to store once it is signed.
        payload: The packed items.
        authorization: The EIP-712 message with which the visitor lets the gateway commit the submission.
    """

    submission: RelayedSubmission
    payload: bytes
    authorization: dict[str, Any]


class BudgetedRelayer(Relayer):
    """Submits anonymous visitors' data to campaigns at a public gateway's expense, and refuses what exceeds its budget.

    An upload takes two calls: `draft` returns the message to sign, and `accept` takes the signature.

    Args:
        host: The node that serves the data.
        client: Chain client with the wallet that pays.
        budget: The limits on a day's fees plus unreturned bonds, on a day's gas, and on stored data.
        campaigns: The campaigns to pay for. If it is empty, the gateway pays for all.
        owed: Returns the amount of tokens in the wallet that belong to others, and must not be spent. It may block.
    """

    def __init__(
        self,
        host: Host,
        client: ChainClient,
        budget: ResourceAmounts,
        campaigns: Collection[int] = (),
        owed: Callable[[], int] = lambda: 0,
    ) -> None:
        super().__init__(host, client)
        self._budget = budget
        self._allowed = campaigns
        self._owed = owed
        self._charges: dict[str, BudgetCharge] = {}  # as of each submission's last turn; they only fall with time
        self._gas_charges: dict[str, tuple[int, BudgetCharge]] = {}  # for other transactions, with their times

    def _offered(self, campaigns: list[int]) -> list[int]:
        """Return the campaigns with the largest rewards.

        Opening one burns a share of its reward, so crowding others out is costly.
        """
        allowed = [each for each in campaigns if not self._allowed or each in self._allowed]
        rewards = {each: lifecycle.job_state(self._history, each).reward for each in allowed}
        return sorted(rewards, key=lambda each: (rewards[each], each), reverse=True)[:MAX_CAMPAIGNS]

    def _urgency(self) -> Urgency:
        """Poll the chain often while a campaign takes data, since browsers show how much time and room is left."""
        return Urgency.WORKING if self.open_campaigns() else Urgency.IDLE

    def _observe(self, submission: RelayedSubmission, stage: Stage) -> None:
        self._charges[submission.id] = self._charge(submission, stage)

    def _forget(self, key: str) -> None:
        super()._forget(key)
        self._charges.pop(key, None)

    def paid_for_data(self, account: str) -> int:
        """Return the wei that `account` was paid by the campaigns to which it has submitted through this gateway."""
        commits = self._history.find(Committed, contributor=account)
        campaigns = {each.job_id for each in commits if each.payer == self.client.address}
        if any(each.payer != self.client.address for each in commits):  # anybody may send a signed commitment first
            campaigns |= {each.campaign for each in list(self.submissions.values()) if each.account == account}
        return sum(claimed_by(self._history, campaign, account) for campaign in campaigns)

    # Gas for transactions that belong to no submission. Amounts are in wei of ether.

    def require_gas(self, subnet: str, gas: int) -> None:
        """Raise RelayRefusedError unless the budget and the wallet have this much gas for an IP subnet. Blocking."""
        self._require_funds(BudgetCharge(subnet, ResourceAmounts(0, gas, 0), gas))

    def reserve_gas(self, key: str, subnet: str, gas: int) -> None:
        """Do `require_gas` and `charge_gas` in one step, so that concurrent requests cannot exceed the budget."""
        with self._admission:
            self.require_gas(subnet, gas)
            self.charge_gas(key, subnet, gas, self.now)

    def charge_gas(self, key: str, subnet: str, gas: int, time: int) -> None:
        """Count the transaction `key` against an IP subnet's share of the budget, for a day from the chain `time`."""
        if self.now < time + DAY_SECONDS:
            self._gas_charges[key] = time, BudgetCharge(subnet, ResourceAmounts(0, gas, 0))

    def release_gas(self, key: str) -> None:
        """Take back the charge for a transaction that was not sent after all."""
        self._gas_charges.pop(key, None)

    # Admission. These methods block.

    def affordable_items(self, campaign: int, admission: Admission, subnet: str) -> int:
        """Return for how many of the items that a campaign admits the gateway would now pay, before anybody types them.

        Raises:
            RelayRefusedError: The gateway would not pay even for the smallest submission.
        """
        invitation = admission.invitation.key if admission.invitation else ZERO_ADDRESS

        def check(count: int) -> None:
            opening = (b"", count, "", b"", b"")
            self._with_costs(RelayedSubmission(*opening, "", campaign, "", count, self.now, subnet, invitation))

        def is_refused(count: int) -> bool:
            try:
                check(count)
            except RelayRefusedError:
                return True
            return False

        if not is_refused(admission.room):
            return admission.room
        check(admission.min_items)
        return bisect_left(range(admission.room), True, lo=admission.min_items, key=is_refused) - 1

    def draft(
        self, campaign: int, found: Sequence[items.Item], *, account: str, subnet: str, redemption: bytes = b""
    ) -> UnsignedUpload:
        """Validate a visitor's items and check the budget, and return the message that the visitor must sign. Blocking.

        Nothing is stored yet.

        Args:
            campaign: The campaign's ID.
            found: The uploaded items.
            account: The visitor's address.
            subnet: The visitor's IP subnet, whose share of the budget pays.
            redemption: If the visitor has an invitation link, the signature with which its key gives the invitation to
                `account`.

        Raises:
            HydraError: The items are invalid, the campaign does not take them, or the budget is used up.
        """
        new, payload = self.pack(campaign, self.policy(campaign), found, account)
        link_key = self._link_key(campaign, account, redemption)
        admission = find_admission(self._history, campaign, account, link_key, policy=self.policy(campaign))
        lot = admission.lot(new.commitment, new.item_count)
        new = replace(
            new, subnet=subnet, invitation=lot.invitation, min_unchecked=lot.min_unchecked, redemption=redemption
        )
        authorization = commit_authorization(self.client, campaign, account, lot)
        return UnsignedUpload(self._admit(new), payload, authorization)

    def accept(self, draft: UnsignedUpload, signature: bytes) -> None:
        """Verify a visitor's signature of a draft, and store the submission on disk.

        The gateway then completes it. Blocking.

        Raises:
            RelayRefusedError: The signature is wrong, out of date or refused by the account's own code, the items were
                submitted before, or there is no room left.
        """
        new = replace(draft.submission, signature=signature, created_at=self.now)
        if recover_typed_data_signer(draft.authorization, signature) != new.account:
            raise RelayRefusedError("the signature is not the contributor's", remedy="sign with the connected account")
        delegation.require_accepted(self.client, new.account, draft.authorization, signature)
        with self._admission:
            # Only the account's owner may learn this, or anybody could test guesses at its answers.
            if self._find_repeated(new):
                raise RelayRefusedError("these items have already been submitted")
            # Again, and under the lock: other drafts may have been accepted since this one was checked.
            new = self._admit(new)
            if self.client.submissions.nonces(new.account) != draft.authorization["message"]["nonce"]:
                raise RelayRefusedError("the signature is out of date", remedy="submit again")
            # Deleting the submission would later delete the operator's own copy too.
            if new.cid not in self._by_cid and self._host.store.is_pinned(Cid.parse(new.cid)):
                raise RelayRefusedError("the gateway already holds these items")
            self.keep(new, draft.payload)

    def _find_repeated(self, new: RelayedSubmission) -> RelayedSubmission | None:
        """Return the same account's earlier submission of these items. Other people may give the same answers."""
        same = self._by_cid.get(new.cid, ())
        own = (each for each in same if (each.campaign, each.account) == (new.campaign, new.account))
        return next((each for each in own if not self.progress(each).stage.is_lost), None)

    def _link_key(self, campaign: int, account: str, redemption: bytes) -> str:
        if not redemption:
            return ""
        key = recover_typed_data_signer(redemption_message(self.client, campaign, account), redemption)
        if key is None:
            raise RelayRefusedError("the invitation's signature is malformed", remedy="open the link again")
        return key

    def _admit(self, new: RelayedSubmission) -> RelayedSubmission:
        """Check that the campaign, the budget and the wallet allow a submission, and return it with its costs."""
        if not self._is_open(new.campaign):
            raise RelayRefusedError(f"campaign {new.campaign} has closed")
        queued = self.queued()
        if any(each.account == new.account for each in queued):  # both signatures would have the same nonce
            raise RelayRefusedError("your last submission is still being sent", remedy="try again in a moment")
        in_use = {each.invitation for each in queued if each.campaign == new.campaign} - {ZERO_ADDRESS}
        if new.invitation in in_use:
            raise RelayRefusedError("the invitation is being used by another account")
        return self._with_costs(new)

    def _with_costs(self, new: RelayedSubmission) -> RelayedSubmission:
        """Return a submission with its fee and gas, or raise RelayRefusedError if the gateway would not pay those."""
        queued = self.queued()
        fee = self._max_fee(new, [each for each in queued if each.campaign == new.campaign])
        gas = state_prices.recent(self.client.rpc).scale(SUBMISSION_GAS)
        new = replace(new, max_fee=fee, gas=gas * market_fees(self.client.rpc).limit)
        self._require_funds(self._charge(new, Stage.QUEUED), self._deposits([*queued, new]))
        return new

    def _require_funds(self, new: BudgetCharge, deposits: int = 0) -> None:
        """Check that the budget has room for a charge, and that the wallet can pay it and `deposits` wei of tokens."""
        client = self.client
        recent = [charge for time, charge in list(self._gas_charges.values()) if self.now < time + DAY_SECONDS]
        charges = [*self._charges.values(), *recent]
        admit(self._budget, charges, new)
        lacks_tokens = deposits and client.token.balance_of(client.address) - self._owed() < deposits
        if lacks_tokens or client.rpc.balance_of(client.address) < sum(each.reserved_gas for each in (*charges, new)):
            raise RelayRefusedError("the gateway's wallet is short of tokens or ether", remedy="tell its operator")

    def _max_fee(self, new: RelayedSubmission, ahead: Sequence[RelayedSubmission]) -> int:
        """Return the wei to offer for a submission that follows the queued ones `ahead`, or raise RelayRefusedError."""
        terms = self._terms(new.campaign)
        taken = self.client.submissions.intake(new.campaign)
        counts = [each.item_count for each in ahead]
        has_room = taken.item_count + sum(counts) + new.item_count <= terms.max_total_items
        if not has_room or taken.submissions + len(ahead) >= terms.max_submissions:
            raise RelayRefusedError(f"campaign {new.campaign} is full")
        invited = new.invitation != ZERO_ADDRESS
        uninvited = sum(each.item_count for each in (*ahead, new) if each.invitation == ZERO_ADDRESS)
        if not invited and uninvited > free_items(self._history, new.campaign):
            raise RelayRefusedError("others came first, and the budget no longer covers all of these items")
        fee = actions.max_submission_fee(self.client, new.campaign, new.item_count, invited=invited, queued=counts)
        fees = intake_of(self._history, new.campaign).fees[self.client.address]
        fees += sum(each.max_fee for each in ahead) + fee
        fee_limit = lifecycle.job_state(self._history, new.campaign).reward // FEE_DIVISOR
        if fees > fee_limit or self._overuses_invitation(new):
            raise RelayRefusedError(
                "this gateway pays no more fees for the campaign", remedy="use another gateway, or the command line"
            )
        return fee

    def _overuses_invitation(self, new: RelayedSubmission) -> bool:
        """Return whether a submission exceeds `INVITATION_FILLS`, after those that the gateway has stored.

        Those whose commitments have failed count too. They take the disk, and their sender can make them fail.
        """
        invited = self._history.latest(Invited, job_id=new.campaign, invitation=new.invitation)
        same_invitation = (each for each in list(self.submissions.values()) if each.invitation == new.invitation)
        sent = sum(each.item_count for each in same_invitation if each.campaign == new.campaign)
        return invited is not None and sent + new.item_count > INVITATION_FILLS * invited.max_items

    def _charge(self, each: RelayedSubmission, stage: Stage) -> BudgetCharge:
        """Return what a submission in this stage counts against the budget now."""
        event = self._commit_event(each)
        settled = self._events(BondSettled, each)
        recent = self.now < each.created_at + DAY_SECONDS
        if settled:  # a burned bond is a cost of the day on which it is burned
            holds_bond = not settled[0].returned and self.now < settled[0].timestamp + DAY_SECONDS
        else:
            holds_bond = recent or event is not None
        bond = self._terms(each.campaign).bond if holds_bond else 0
        fee = event.fee if event else each.max_fee
        cost = ResourceAmounts(fee + bond, each.gas, each.size) if recent else ResourceAmounts(bond, 0, each.size)
        reserved_gas = each.gas if stage in _UNFINISHED else 0
        return BudgetCharge(each.subnet, cost, reserved_gas)
