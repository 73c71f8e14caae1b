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

    function test_invalid_amounts() public {
        fails(StakeManager.ZeroAmount.selector);
        stake(Role.Trainer, WORKER, 0);
        fails(StakeManager.ZeroAmount.selector);
        unstake(Role.Trainer, WORKER, 0);
        fails(StakeManager.BelowMinimumStake.selector);
        stake(Role.Validator, WORKER, 1000 ether - 1);
        fails(StakeManager.BelowMinimumStake.selector);
        unstake(Role.Validator, validator(0), STAKE - 1);
        openTraining();
        fails(StakeManager.InsufficientStake.selector);
        unstake(Role.Validator, validator(0), STAKE - REWARD / 4 + 1);
    }

    function test_weight_rises_after_maturity_and_falls_at_once() public {
        stake(Role.Validator, validator(0), STAKE);
        skip(7 days - 1);
        eq(_weight(0, 0), STAKE);
        skip(1);
        eq(_weight(0, 0), 2 * STAKE);
        skip(1);
        unstake(Role.Validator, validator(0), STAKE + 1);
        eq(_weight(0, 0), STAKE - 1);
        eq(_weight(0, 1), 2 * STAKE);
    }

    function test_nothing_is_mature_on_a_young_chain() public {
        vm.warp(1);
        stakes = new StakeManager(token, 1, 10, 10, TREASURY, GUARDIAN);
        validators = 0;
        addValidators(1, 1);
        eq(_weight(0, 0), 0);
    }

    function test_a_vacated_seat_is_reused_without_changing_the_past() public {
        unstake(Role.Validator, validator(2), STAKE);
        addValidators(1, STAKE);
        (address[] memory members,, uint256 total) = stakes.validatorsAt(uint40(block.timestamp));
        require(members.length == 6 && members[2] == validator(6) && total == 5 * STAKE);
        (members,, total) = stakes.validatorsAt(uint40(block.timestamp - 1));
        require(members[2] == validator(2) && total == 6 * STAKE);
    }

    function test_eviction_needs_more_matured_stake_than_the_smallest_member() public {
        addValidators(59, 1000 ether);
        mature();
        eq(_weight(64, 0), 0);
        stake(Role.Validator, validator(64), 1);
        fails(StakeManager.ValidatorSetFull.selector);
        _takeSeat(64);
        mature();
        _takeSeat(64);
        eq(_weight(64, 0), 1000 ether + 1);
        eq(_weight(6, 0), 0);
        eq(_weight(6, 1), 1000 ether);
        fails(StakeManager.AlreadySeated.selector);
        _takeSeat(64);
        unstake(Role.Validator, validator(0), STAKE);
        fails(StakeManager.BelowMinimumStake.selector);
        _takeSeat(0);
        _takeSeat(6);
        eq(_weight(6, 0), 1000 ether);
    }

    function _weight(uint256 i, uint256 ago) private view returns (uint256) {
        return stakes.weightAt(validator(i), uint40(block.timestamp - ago));
    }

    function _takeSeat(uint256 i) private {
        by(validator(i));
        stakes.takeSeat();
    }

    function _withdraw() private {
        by(WORKER);
        stakes.withdraw(Role.Trainer);
    }
}
