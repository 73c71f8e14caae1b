// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

/// @notice Accusations, their bonds and their verdicts.
contract AccusationsTest is World {
    uint256 private constant ID = 1;
    address private constant DISMISSED = address(0);

    function setUp() public override {
        super.setUp();
        work(openTraining());
    }

    function test_a_bond_is_unallocated_stake_in_the_given_role() public {
        _cannotAccuse(ID, validator(0), StakeManager.InsufficientStake.selector);
        _cannotAccuse(ID, WORKER, StakeManager.InsufficientStake.selector);
        vm.expectEmit(address(training));
        emit TrainingRegistry.Accused(ID, 0, validator(0), BOND, CID);
        _accuseAsMember(0);
        eq(allocated(Role.Validator, validator(0)), REWARD / 4 + BOND);
        outOfRange();
        training.accuse(ID, Role.Trainer, "");
    }

    function test_accusations_need_an_active_job_with_work() public {
        _cannotAccuse(openTraining(), STRANGER, TrainingRegistry.AccusationsClosed.selector);
        uint256 campaign = openCampaign();
        submit(campaign, WORKER);
        _cannotAccuse(campaign, STRANGER, TrainingRegistry.AccusationsClosed.selector);
        reach(jobOf(ID).expiry);
        advance(ID);
        _cannotAccuse(ID, STRANGER, TrainingRegistry.AccusationsClosed.selector);
    }

    function test_members_and_the_sponsor_have_own_quotas_and_all_others_share_one() public {
        for (uint256 i = 0; i < 16; ++i) {
            accuse(ID, person(i % 12));
            _accuseAsMember(0);
        }
        _cannotAccuse(ID, STRANGER, TrainingRegistry.QuotaExhausted.selector);
        _accuseAsMember(1);
        accuse(ID, SPONSOR);
        openRound(ID, WORKER);
        decide(ID, 6, _ballot());
        _cannotAccuse(ID, validator(0), TrainingRegistry.QuotaExhausted.selector);
        next(ID);
        accuse(ID, STRANGER);
        _accuseAsMember(0);
    }

    function test_a_conviction_rewards_the_first_accuser_and_burns_the_rest() public {
        join(openTraining(), WORKER);
        accuse(ID, STRANGER);
        accuse(ID, person(0));
        uint256 before = escrow.burned();
        settle(ID, judging(judging(_ballot(), 0, WORKER), 1, WORKER));
        require(training.trainer(ID, WORKER).banned && staked(WORKER) == TRAINER_STAKE);
        require(wealth(STRANGER) == FUNDS + TRAINER_STAKE / 4 && wealth(person(0)) == FUNDS);
        eq(escrow.burned() - before, TRAINER_STAKE * 3 / 4);
        fails(TrainingRegistry.NotTrainer.selector, WORKER);
        training.leave(ID);
    }

    function test_a_dismissal_burns_the_bond_once() public {
        _accuseAsMember(0);
        uint256 before = escrow.burned();
        settle(ID, judging(judging(_ballot(), 0, DISMISSED), 0, DISMISSED));
        stake(Role.Validator, validator(0), BOND); // too young to replace the bond
        eq(stakes.weightAt(validator(0), uint40(block.timestamp)), STAKE - BOND);
        eq(escrow.burned() - before, BOND);
        _cannotRelease(0);
    }

    function test_a_bond_is_released_once_after_a_final_round_has_covered_it() public {
        accuse(ID, STRANGER);
        openRound(ID, WORKER);
        accuse(ID, STRANGER);
        decide(ID, 6, _ballot());
        _cannotRelease(0);
        next(ID);
        training.releaseBond(ID, 0);
        for (uint32 number = 0; number < 3; ++number) {
            _cannotRelease(number);
        }
        reach(jobOf(ID).expiry);
        advance(ID);
        training.releaseBond(ID, 1);
        eq(allocated(Role.Trainer, STRANGER), 0);
    }

    function test_a_result_cannot_judge_what_followed_its_round() public {
        openRound(ID, WORKER);
        accuse(ID, STRANGER);
        decide(ID, 6, judging(judging(_ballot(), 0, WORKER), 0, DISMISSED));
        next(ID);
        require(staked(WORKER) == TRAINER_STAKE && staked(STRANGER) == BOND);
    }

    function test_a_later_round_may_convict_but_not_take_a_bond() public {
        accuse(ID, STRANGER);
        settle(ID, _ballot());
        settle(ID, judging(judging(_ballot(), 0, WORKER), 0, DISMISSED));
        require(staked(WORKER) == 0 && staked(STRANGER) == BOND);
    }

    function test_culprits_without_stake_and_unknown_numbers_are_skipped() public {
        accuse(ID, STRANGER);
        Ballot memory ballot = judging(_ballot(), 0, SPONSOR);
        // Cut to 32 bits, this number would be zero.
        settle(ID, judging(judging(ballot, 1 << 32, WORKER), 1 << 32, DISMISSED));
        require(!training.trainer(ID, SPONSOR).banned);
        require(staked(WORKER) == TRAINER_STAKE && wealth(STRANGER) == FUNDS);
    }

    function test_a_culprit_that_has_left_is_slashed() public {
        join(ID, person(0));
        by(person(0));
        training.leave(ID);
        settle(ID, _ballot());
        accuse(ID, STRANGER);
        settle(ID, judging(_ballot(), 0, person(0)));
        eq(staked(person(0)), 0);
    }

    /// forge-config: default.fuzz.runs = 64
    function test_any_penalties_apply_and_conserve_tokens(uint8[12] memory choices) public {
        join(ID, STRANGER);
        accuse(ID, STRANGER);
        _accuseAsMember(0);
        openRound(ID, WORKER);
        accuse(ID, WORKER);
        address[4] memory culprits = [DISMISSED, WORKER, STRANGER, validator(0)];
        Ballot memory ballot = _ballot();
        for (uint256 i = 0; i < choices.length; ++i) {
            judging(ballot, choices[i] % 4, culprits[choices[i] / 4 % 4]);
        }
        decide(ID, 6, ballot);
        next(ID);
        eq(balance(address(stakes)), staked(WORKER) + staked(STRANGER) + staked(validator(0)) + 5 * STAKE);
        require(balance(address(training)) == 0 && training.accusation(ID, 2).bonded);
    }

    function _ballot() private pure returns (Ballot memory) {
        return paying(ID, WORKER, 1);
    }

    function _accuseAsMember(uint256 i) private {
        by(validator(i));
        training.accuse(ID, Role.Validator, CID);
    }

    function _cannotAccuse(uint256 id, address who, bytes4 reason) private {
        fails(reason, who);
        training.accuse(id, Role.Trainer, CID);
    }

    function _cannotRelease(uint32 number) private {
        fails(TrainingRegistry.BondNotReleasable.selector);
        training.releaseBond(ID, number);
    }
}
