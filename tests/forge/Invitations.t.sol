// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract InvitationsTest is World {
    uint256 private constant LINK = 77;
    uint32 private constant CAP = 30;
    uint256 private id;

    function setUp() public override {
        super.setUp();
        (campaignTerms.maxTotalItems, campaignTerms.strangerFee) = (2000, 5 ether);
        id = openCampaign();
    }

    function test_bounds_of_the_fee_and_the_room() public {
        _invalid(999, 1 ether);
        _invalid(2 ** 20 + 1, 1 ether);
        _invalid(2000, 0.1 ether - 1);
        _invalid(2000, 0.1 ether + REWARD / 4 + 1);
    }

    function test_only_the_sponsor_invites_and_only_while_it_is_open() public {
        fails(SubmissionRegistry.NotSponsor.selector, STRANGER);
        submissions.invite(id, _only(STRANGER), CAP, false);
        outOfRange();
        _invite(address(0), false);
        _invite(WORKER, false);
        fails(SubmissionRegistry.AlreadyInvited.selector);
        _invite(WORKER, true);
        fails(SubmissionRegistry.NotSponsor.selector, STRANGER);
        submissions.revokeInvitation(id, WORKER);
        skip(DURATION);
        fails(SubmissionRegistry.CommitClosed.selector);
        _invite(STRANGER, false);
    }

    function test_an_invitation_that_costs_fees_can_be_refilled_without_end() public {
        _invite(WORKER, false);
        for (uint256 i = 0; i < 3; ++i) {
            uint256 submissionId = _commit(WORKER, CAP, WORKER, "");
            by(WORKER);
            submissions.revoke(submissionId);
        }
    }

    function test_an_invitation_serves_one_account_up_to_its_cap() public {
        _invite(WORKER, false);
        fails(SubmissionRegistry.NotInvited.selector);
        _commit(STRANGER, 1, WORKER, "");
        uint256 first = _commit(WORKER, 20, WORKER, "");
        fails(SubmissionRegistry.TooManyItems.selector);
        _commit(WORKER, 11, WORKER, "");
        _commit(WORKER, 10, WORKER, "");
        by(WORKER);
        submissions.revoke(first);
        _commit(WORKER, 20, WORKER, "");
        eq(submissions.intake(id).queuedItems, CAP);
    }

    function test_a_link_can_be_neither_stolen_nor_replayed() public {
        (address key, bytes memory forWorker, bytes memory forStranger) = (person(LINK), _redeem(WORKER), _redeem(STRANGER));
        _invite(key, true);
        fails(SubmissionRegistry.InvalidSignature.selector);
        _commit(STRANGER, 1, key, forWorker);
        _commit(WORKER, 1, key, forWorker);
        fails(SubmissionRegistry.NotInvited.selector);
        _commit(STRANGER, 1, key, forStranger);
        _commit(WORKER, 1, key, "");
        id = openCampaign();
        _invite(key, true);
        fails(SubmissionRegistry.InvalidSignature.selector);
        _commit(WORKER, 1, key, forWorker);
    }

    function test_an_invitation_is_revocable_until_it_is_used() public {
        (address key, bytes memory redemption) = (person(LINK), _redeem(WORKER));
        _invite(key, true);
        _revoke(key);
        eq(submissions.intake(id).queuedItems, 0);
        fails(SubmissionRegistry.NotInvited.selector);
        _commit(WORKER, 1, key, redemption);
        _invite(WORKER, false);
        outOfRange();
        _commit(WORKER, 0, WORKER, "");
        _commit(WORKER, 1, WORKER, "");
        fails(SubmissionRegistry.NotRevocable.selector);
        _revoke(WORKER);
    }

    function test_a_sponsor_cannot_get_ahead_of_a_stranger() public {
        campaignTerms.price = PAY / 50;
        id = openCampaign();
        _invite(SPONSOR, false);
        fails(SubmissionRegistry.NotGuaranteed.selector);
        _commit(STRANGER, 21, address(0), "");
        _revoke(SPONSOR);
        eq(submissions.submission(_commit(STRANGER, 21, address(0), "")).guaranteedItems, 21);
        fails(SubmissionRegistry.NotGuaranteed.selector);
        _invite(SPONSOR, false);
    }

    function test_holding_the_whole_budget_costs_a_tenth_of_it() public {
        campaignTerms.price = PAY / 50;
        id = openCampaign();
        _commit(STRANGER, 50, address(0), "");
        require(FUNDS - balance(STRANGER) - SUBMISSION_BOND >= PAY / 10);
        eq(submissions.submission(submit(id, WORKER)).guaranteedItems, 0);
    }

    function test_a_sponsor_cannot_use_up_the_cap_on_unchecked_items_ahead_of_a_stranger() public {
        campaignTerms.price = PAY / 50;
        id = openCampaign();
        Lot memory pending = Lot(SALT, 25, address(0), 25, 25, "");
        uint256 ahead = _commit(SPONSOR, 1, address(0), "");
        fails(SubmissionRegistry.NotGuaranteed.selector, STRANGER);
        submissions.commit(id, pending, FUNDS);
        by(SPONSOR);
        submissions.revoke(ahead);
        by(STRANGER);
        submissions.commit(id, pending, FUNDS);
    }

    function test_an_invitation_has_an_item_and_fits_the_campaign() public {
        uint32[2] memory counts = [0, campaignTerms.maxTotalItems + 1];
        for (uint256 i = 0; i < counts.length; ++i) {
            outOfRange();
            by(SPONSOR);
            submissions.invite(id, _only(WORKER), counts[i], false);
        }
    }

    function test_a_campaign_can_refuse_strangers() public {
        campaignTerms.invitedOnly = true;
        id = openCampaign();
        fails(SubmissionRegistry.NotInvited.selector);
        submit(id, WORKER);
        _invite(WORKER, false);
        _commit(WORKER, 1, WORKER, "");
    }

    function test_only_strangers_pay_the_higher_base() public {
        _invite(WORKER, false);
        _commit(WORKER, 1, WORKER, "");
        _commit(STRANGER, 1, address(0), "");
        eq(FUNDS - balance(WORKER), SUBMISSION_BOND + 0.1 ether + REWARD / 64 ** 4);
        eq(FUNDS - balance(STRANGER), SUBMISSION_BOND + 5 ether + 15 * REWARD / 64 ** 4);
    }

    function test_using_up_the_items_costs_the_reward_even_with_an_invitation() public {
        by(SPONSOR);
        submissions.invite(id, _only(WORKER), 2000, false);
        _commit(WORKER, 1000, WORKER, "");
        require(FUNDS - balance(WORKER) - SUBMISSION_BOND < REWARD / 200);
        _commit(WORKER, 1000, WORKER, "");
        require(FUNDS - balance(WORKER) - 2 * SUBMISSION_BOND > REWARD);
        fails(SubmissionRegistry.TooManyItems.selector);
        _commit(STRANGER, 1, address(0), "");
    }

    function _invalid(uint32 room, uint96 fee) private {
        (campaignTerms.maxTotalItems, campaignTerms.strangerFee) = (room, fee);
        outOfRange();
        open(Kind.Campaign, SPONSOR);
    }

    function _invite(address key, bool isLink) private {
        by(SPONSOR);
        submissions.invite(id, _only(key), CAP, isLink);
    }

    function _revoke(address key) private {
        by(SPONSOR);
        submissions.revokeInvitation(id, key);
    }

    function _commit(address who, uint32 items, address key, bytes memory redemption) private returns (uint256) {
        by(who);
        return submissions.commit(id, Lot(SALT, items, key, items, 0, redemption), FUNDS);
    }

    function _only(address key) private pure returns (address[] memory keys) {
        keys = new address[](1);
        keys[0] = key;
    }

    function _redeem(address who) private view returns (bytes memory) {
        bytes32 hash = keccak256(abi.encode(keccak256("Redeem(uint256 jobId,address contributor)"), id, who));
        return signature(LINK, "Hydra submissions", address(submissions), hash);
    }
}
