// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract StakeManagerTest is World {
    function test_stake_thaws_before_it_is_withdrawn() public {
        stake(Role.Trainer, WORKER, 10);
        unstake(Role.Trainer, WORKER, 4);
        skip(1 days);
        unstake(Role.Trainer, WORKER, 1);
        skip(7 days - 1);
        fails(StakeManager.StillThawing.selector);
        _withdraw();
        skip(1);
        _withdraw();
        eq(balance(WORKER), FUNDS - 5);
        eq(stakes.stakeOf(Role.Trainer, WORKER), 5);
        fails(StakeManager.NothingThawing.selector);
        _withdraw();
    }

    function test_stake_counts_at_once_without_a_maturity_delay() public {
        stakes = new StakeManager(token, 1, 0, 1, TREASURY);
        by(WORKER);
        token.approve(address(stakes), 5);
        stake(Role.Validator, WORKER, 5);
        eq(stakes.weightAt(WORKER, uint40(block.timestamp)), 5);
    }

    function test_invalid_amounts() public {
        fails(StakeManager.ZeroAmount.selector);
        stake(Role.Trainer, WORKER, 0);
        fails(StakeManager.ZeroAmount.selector);
        unstake(Role.Trainer, WORKER, 0);
        fails(StakeManager.BelowMinimumStake.selector);
        stake(Role.Validator, WORKER, 1000 ether - 1);
        openTraining();
        fails(StakeManager.InsufficientStake.selector);
        unstake(Role.Validator, validator(0), STAKE - REWARD / 4 + 1);
    }

    function test_weight_rises_after_maturity_and_falls_at_once() public {
        stake(Role.Validator, validator(0), STAKE);
        skip(7 days - 1);
        fails(StakeManager.NothingToMature.selector);
        stakes.mature(validator(0));
        unstake(Role.Validator, validator(0), 1);
        eq(_weight(0, 0), STAKE);
        skip(1);
        stakes.mature(validator(0));
        eq(_weight(0, 0), 2 * STAKE - 1);
        skip(1);
        unstake(Role.Validator, validator(0), STAKE);
        eq(_weight(0, 0), STAKE - 1);
        eq(_weight(0, 1), 2 * STAKE - 1);
    }

    function test_a_small_job_pins_only_what_it_allocates() public {
        offer = JobTerms("spec", CID, 50 ether, 10 ether, 90 days, 1 hours);
        uint256 id = openCampaign();
        unstake(Role.Validator, validator(0), STAKE - offer.reward / 4);
        eq(_weight(0, 0), 0);
        eq(committees.weightOf(id, validator(0)), 3);
    }

    function test_a_fifth_of_all_stake_cannot_seize_the_jury_however_the_rest_is_divided() public {
        addValidators(122, STAKE);
        addValidators(33, STAKE + 1);
        mature();
        uint256 id = work(openTraining());
        Ballot memory truth = paying(id, WORKER, PAY);
        next(id);
        decide(id, 128, truth);
        appeal(id, STRANGER);
        uint64 voteId = roundOf(id).voteId;
        decide(id, 128, truth, faulting(paying(id, STRANGER, PAY)));
        next(id);
        eq(claim(id, WORKER, PAY), PAY);
        eq(stakes.totalWeightAt(uint40(block.timestamp)), 161 * STAKE + 33);

        // Every honest juror is paid once, however many there are.
        uint256 before = balance(validator(127));
        require(settlements.unpaid(voteId) != 0);
        for (uint256 i = 0; i < 4; ++i) {
            settlements.continuePayout(voteId);
        }
        eq(balance(validator(127)) - before, 2 * uint256(FEE) * STAKE / (161 * STAKE + 33));
        eq(settlements.unpaid(voteId) + unowed(), 0);
    }

    function _weight(uint256 i, uint256 ago) private view returns (uint256) {
        return stakes.weightAt(validator(i), uint40(block.timestamp - ago));
    }

    function _withdraw() private {
        by(WORKER);
        stakes.withdraw(Role.Trainer);
    }
}
