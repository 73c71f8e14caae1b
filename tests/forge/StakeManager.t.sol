// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract StakeManagerTest is World {
    function test_stake_unbonds_before_it_is_withdrawn() public {
        stake(Role.Trainer, WORKER, 10);
        unstake(Role.Trainer, WORKER, 4);
        skip(1 days);
        unstake(Role.Trainer, WORKER, 1);
        skip(7 days - 1);
        fails(StakeManager.StillUnbonding.selector);
        _withdraw();
        skip(1);
        _withdraw();
        eq(balance(WORKER), FUNDS - 5);
        eq(stakes.stakeOf(Role.Trainer, WORKER), 5);
        fails(StakeManager.NothingUnbonding.selector);
        _withdraw();
    }

    function test_stake_counts_at_once_without_a_maturity_delay() public {
        stakes = new StakeManager(token, 1, 0, 1, 4, TREASURY);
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

    function test_weight_lapses_only_after_the_lease_and_the_grace_period() public {
        reach(START + 28 days - 1);
        fails(StakeManager.NothingToLapse.selector);
        stakes.lapse(validator(0));
        skip(1);
        stakes.lapse(validator(0));
        skip(7 days - 1);
        fails(StakeManager.NothingToLapse.selector);
        stakes.lapse(validator(0));
        skip(1);
        stakes.lapse(validator(0));
        eq(_weight(0, 0), 0);
        eq(_weight(0, 1), STAKE);
        fails(StakeManager.NothingToLapse.selector);
        stakes.lapse(validator(0));
        unstake(Role.Validator, validator(0), STAKE);
        fails(StakeManager.BelowMinimumStake.selector);
        _renew(0);
    }

    function test_a_halted_chain_costs_no_running_validator_its_weight() public {
        for (uint256 halts = 0; halts < 2; ++halts) {
            skip(365 days);
            stakes.lapse(validator(0));
            _renew(0);
            skip(7 days);
            fails(StakeManager.NothingToLapse.selector);
            stakes.lapse(validator(0));
            eq(_weight(0, 0), STAKE);
        }
    }

    function test_only_its_owner_brings_lapsed_weight_back_and_it_matures_anew() public {
        stake(Role.Validator, validator(0), 1);
        _warn(0, 1);
        _lapse(0, 1);
        fails(StakeManager.NothingToMature.selector);
        stakes.mature(validator(0));
        _renew(0);
        skip(7 days - 1);
        _renew(0);
        fails(StakeManager.NothingToMature.selector);
        stakes.mature(validator(0));
        skip(1);
        stakes.mature(validator(0));
        eq(_weight(0, 0), STAKE + 1);
    }

    function test_jobs_start_again_once_those_who_left_have_lapsed() public {
        _warn(2, 6);
        _lapse(2, 6);
        uint256 id = open(Kind.Training, SPONSOR);
        draw(id, SALT);
        accept(id, 0, 2);
        require(jobOf(id).state == State.Active);
    }

    function test_every_jury_of_a_round_has_the_weights_from_before_it_opened() public {
        _warn(0, 5);
        uint256 id = work(openTraining());
        stake(Role.Validator, STRANGER, 10 * STAKE);
        next(id);
        stakes.mature(STRANGER);
        _lapse(0, 5);
        decide(id, 6, paying(id, WORKER, PAY));
        appeal(id, STRANGER);
        for (uint256 attempt = 1; attempt <= 2; ++attempt) {
            eq(voteOf(id).attempt, attempt);
            eq(voteOf(id).total, 6 * STAKE);
            eq(voting.weightOf(roundOf(id).voteId, STRANGER), 0);
            eq(voting.weightOf(roundOf(id).voteId, validator(0)), STAKE);
            next(id);
        }
    }

    /// @dev Lets the leases of the validators in the range [from, to) end, and then their grace periods.
    function _warn(uint256 from, uint256 to) private {
        skip(28 days);
        _lapse(from, to);
        skip(7 days);
    }

    function _lapse(uint256 from, uint256 to) private {
        for (uint256 i = from; i < to; ++i) {
            stakes.lapse(validator(i));
        }
        skip(1);
    }

    function _renew(uint256 i) private {
        by(validator(i));
        stakes.renew();
    }

    function _weight(uint256 i, uint256 ago) private view returns (uint256) {
        return stakes.weightAt(validator(i), uint40(block.timestamp - ago));
    }

    function _withdraw() private {
        by(WORKER);
        stakes.withdraw(Role.Trainer);
    }
}
