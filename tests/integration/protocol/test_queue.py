"""What the registry guarantees is what validators pay, whatever happens afterward."""

import os
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from hydra_node.campaigns.contributing.submit import CommitmentOpening, new_opening
from hydra_node.chain.abi.reverts import RevertedError
from hydra_node.chain.addresses import ZERO_ADDRESS
from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.bindings.structs import Lot
from hydra_node.chain.contracts import actions, lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.protocol.campaigns.budget_queue import expire_overdue, free_items, free_unchecked_items, is_queued
from hydra_node.protocol.campaigns.invitations import invitations
from hydra_validator.campaign.payloads import reveals_of
from hydra_validator.scoring.pay import Claim, divide_budget
from hydra_validator.scoring.rule import BUCKETS, ORDINARY
from tests.support.chain.committee import CAMPAIGN, JOB, form_committee, skip_time
from tests.support.validator.validators import running_world

pytestmark = pytest.mark.slow

BUDGET = JOB.reward - JOB.validator_fee
TERMS = replace(CAMPAIGN, price=BUDGET // 30 + 7)  # which divides neither the budget nor into buckets
CAMPAIGNS, STEPS = 6, 40


class Play:
    """A campaign in which everybody acts at random, and the sponsor, who is the first of `people`, submits too."""

    def __init__(self, people: list[ChainClient], campaign: int, draw: random.Random) -> None:
        self.people, self.campaign, self.draw = people, campaign, draw
        self.sponsor = people[0]
        self.history = self.sponsor.history
        self.owners: dict[int, ChainClient] = {}
        self.unrevealed: dict[int, CommitmentOpening] = {}
        self.guaranteed: dict[int, int] = {}  # items, by submission
        self.unchecked: dict[int, int] = {}  # those that are covered even if nobody's items can be checked

    def commit(self) -> None:
        who, count = self.draw.choice(self.people), self.draw.randint(1, TERMS.max_items)
        expire_overdue(self.sponsor, self.campaign)
        invitation = invitations(self.history, self.campaign).get(who.address)
        key, shown = ZERO_ADDRESS, min(count, free_items(self.history, self.campaign))
        unchecked = min(count, free_unchecked_items(self.history, self.campaign))
        if invitation and invitation.room:
            key = who.address
            count = shown = unchecked = min(count, invitation.room)
        opening = new_opening(who, self.campaign, who.address, (self.draw.randbytes(32), count, "bafy"), bytes(32))
        lot = Lot(opening.commitment, count, key, shown, unchecked, b"")
        with pytest.raises(RevertedError, match="covers only"):
            who.submissions.commit(self.campaign, replace(lot, min_guaranteed=shown + 1), JOB.reward)
        if key == ZERO_ADDRESS:
            with pytest.raises(RevertedError, match="covers only"):
                who.submissions.commit(self.campaign, replace(lot, min_unchecked=unchecked + 1), JOB.reward)
        receipt = who.submissions.commit(self.campaign, lot, JOB.reward)
        number = receipt.event(Committed).submission_id
        assert who.submissions.submission(number).guaranteed_items == shown
        self.owners[number], self.unrevealed[number], self.guaranteed[number] = who, opening, shown
        self.unchecked[number] = min(shown, unchecked)

    def reveal(self) -> None:
        if self.unrevealed:
            number = self.draw.choice(list(self.unrevealed))
            self.unrevealed.pop(number).reveal(self.sponsor, number)

    def revoke(self) -> None:
        if self.guaranteed:
            number = self.draw.choice(list(self.guaranteed))
            self.owners[number].submissions.revoke(number)
            self.unrevealed.pop(number, None)
            del self.guaranteed[number]

    def wait(self) -> None:
        skip_time(self.sponsor, JOB.window)
        while self.unrevealed:
            del self.guaranteed[self.unrevealed.popitem()[0]]

    def invite_or_revoke(self) -> None:
        key, registry = self.draw.choice(self.people).address, self.sponsor.submissions
        try:
            if key in invitations(self.history, self.campaign):
                registry.revoke_invitation(self.campaign, key)
            else:
                registry.invite(self.campaign, [key], self.draw.randint(1, 15), False)
        except RevertedError as error:
            if error.error_name not in ("NotRevocable", "NotGuaranteed"):
                raise

    def check(self) -> None:
        """Pay as validators would now, if every item were accepted and every invited one earned a tenfold bonus."""
        self.history.refresh()
        commits = self.history.find(Committed, job_id=self.campaign)
        assert {each.submission_id for each in commits if is_queued(self.history, each)} == set(self.guaranteed)
        reveals = reveals_of(self.history, self.campaign)
        assert {each.id for each in reveals} == self.guaranteed.keys() - self.unrevealed.keys()
        claims = [
            Claim([BUCKETS] * each.item_count, 4 * BUCKETS * each.item_count, invitation=each.invitation)
            if each.invitation
            else Claim([ORDINARY] * each.item_count)
            for each in reveals
        ]
        bought = divide_budget(BUDGET, TERMS.price, claims)
        assert sum(each.amount for each in bought) <= BUDGET
        for reveal, purchase in zip(reveals, bought, strict=True):
            assert purchase.amount >= self.guaranteed[reveal.id] * TERMS.price
            assert purchase.amount >= (reveal.item_count - len(purchase.unpaid)) * TERMS.price

        all_unchecked = [claim._replace(unchecked=range(len(claim.buckets))) for claim in claims]
        for reveal, purchase in zip(reveals, divide_budget(BUDGET, TERMS.price, all_unchecked), strict=True):
            assert purchase.amount >= self.unchecked[reveal.id] * TERMS.price


def test_no_later_action_lowers_a_guarantee(tmp_path: Path) -> None:
    draw = random.Random(int(os.environ.get("HYDRA_SEED", "1")))
    covered = Counter[bool]()
    for world in running_world(tmp_path, block_time=0):
        world.fund("validator", "sponsor", "ada", "ben")
        people = [world.client(name) for name in ("sponsor", "ada", "ben")]
        sponsor = people[0]
        for each in people:
            each.token.approve(each.submissions.address, 2**200)
        for _ in range(CAMPAIGNS):
            campaign = actions.open_job(sponsor, replace(JOB, duration=2 * STEPS * JOB.window), TERMS)
            form_committee(world.client("validator"), campaign)
            play = Play(people, campaign, draw)
            moves = [play.commit, play.reveal, play.invite_or_revoke, play.revoke, play.wait]
            for move in [*draw.choices(moves, [6, 6, 4, 2, 1], k=STEPS), play.commit]:
                move()
                play.check()

            # Whoever has committed can still reveal after a cancellation, and the vote waits for that.
            sponsor.settlements.cancel(campaign)
            while play.unrevealed:
                assert not lifecycle.advance(sponsor, campaign)
                play.reveal()
            assert lifecycle.advance(sponsor, campaign)
            play.check()
            covered.update(play.guaranteed[each.id] == each.item_count for each in reveals_of(play.history, campaign))
    assert covered[True] and covered[False], "the budget must run out in some campaign"
