// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract CommitteesTest is World {
    uint256 private constant ID = 1;

    function setUp() public override {
        super.setUp();
        open(Kind.Training, SPONSOR);
    }

    function test_the_seed_comes_from_a_later_block_and_stake_from_an_earlier_one() public {
        advance(ID);
        unstake(Role.Validator, validator(0), STAKE);
        vm.roll(block.number + 1);
        require(!settlements.isDue(ID));
        vm.roll(block.number + 1);
        advance(ID);
        eq(committees.seat(ID, validator(0)).weight, 3);
        fails(StakeManager.InsufficientStake.selector);
        _accept(0, 1);
    }

    function test_a_late_call_does_not_use_up_the_draw() public {
        advance(ID);
        vm.roll(block.number + 300);
        skip(WINDOW);
        advance(ID);
        eq(committees.committee(ID).draw, 1);
        eq(committees.seat(ID, validator(0)).weight, 3);
    }

    function test_a_quorum_starts_the_job_and_others_may_still_accept() public {
        draw(ID, SALT);
        accept(ID, 0, 3);
        eq(jobOf(ID).startedAt, 0);
        _accept(3, 1);
        skip(WINDOW - 1);
        _accept(4, 1);
        skip(1);
        eq(jobOf(ID).startedAt, block.timestamp - WINDOW);
        fails(Committees.AcceptanceClosed.selector);
        _accept(5, 1);
        eq(allocated(Role.Validator, validator(4)), REWARD / 4);
        eq(committees.weightOf(ID, validator(5)), 0);
        eq(committees.requiredStake(ID, STRANGER), 0);
        eq(committees.members(ID).length, 5);
    }

    function test_nobody_has_a_quorum_before_the_draw() public {
        fails(Committees.NoQuorum.selector);
        committees.requireQuorum(ID, SALT, "");
    }

    function test_invalid_responses() public {
        draw(ID, SALT);
        fails(Committees.AcceptanceClosed.selector);
        _accept(0, 2);
        fails(Committees.NotDrawn.selector);
        _accept(6, 1);
        _accept(0, 1);
        outOfRange();
        _decline(1, 257);
        _decline(1, 256);
        for (uint256 i = 0; i < 2; ++i) {
            fails(Committees.AlreadyResponded.selector);
            _accept(i, 1);
        }
        cancel(ID, SPONSOR);
        fails(Committees.AcceptanceClosed.selector);
        _accept(2, 1);
        _refunded();
    }

    function test_all_tickets_are_redrawn_once_a_quorum_is_unattainable() public {
        draw(ID, SALT);
        _accept(0, 1);
        for (uint256 i = 1; i < 4; ++i) {
            require(!settlements.isDue(ID));
            _decline(i, 0);
        }
        draw(ID, SALT);
        eq(allocated(Role.Validator, validator(0)) + committees.members(ID).length, 0);
        _accept(1, 2);
    }

    function test_a_failed_last_draw_refunds_the_sponsor() public {
        drawLast(ID);
        accept(ID, 0, 3);
        skip(WINDOW);
        advance(ID);
        _refunded();
    }

    function test_a_late_draw_does_not_extend_the_schedule() public {
        reach(jobOf(ID).formBy - 1);
        draw(ID, SALT);
        eq(committees.committee(ID).deadline, jobOf(ID).formBy);
    }

    function test_a_job_waits_for_validators_until_its_deadline() public {
        for (uint256 i = 0; i < 6; ++i) {
            unstake(Role.Validator, validator(i), STAKE);
        }
        skip(8 * WINDOW - 1);
        require(!settlements.isDue(ID));
        skip(1);
        advance(ID);
        _refunded();
    }

    function _accept(uint256 i, uint8 number) private {
        by(validator(i));
        committees.accept(ID, number);
    }

    function _decline(uint256 i, uint256 length) private {
        by(validator(i));
        committees.decline(ID, 1, new string(length));
    }

    function _refunded() private view {
        require(jobOf(ID).state == State.Refunded);
        eq(balance(SPONSOR), FUNDS - OPENING_FEE);
        eq(allocated(Role.Validator, validator(0)), 0);
    }
}
