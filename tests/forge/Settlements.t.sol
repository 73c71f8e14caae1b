// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract SettlementsTest is World {
    uint256 private id;

    function setUp() public override {
        super.setUp();
        id = work(openTraining());
        accuse(id, person(0));
    }

    function test_a_result_is_final_after_the_appeal_period() public {
        next(id);
        decide(id, 5, _accusation());
        skip(8 hours - 1);
        fails(Settlements.NothingDue.selector);
        advance(id);
        eq(staked(WORKER), TRAINER_STAKE);
        _notAppealable(2);
        skip(1);
        _notAppealable(1);
        advance(id);
        _ended(State.Settled, FEE + 1);
        require(staked(WORKER) == 0 && _fees(0) == FEE / 6 && wealth(validator(5)) == FUNDS);
        fails(Settlements.NotCancelable.selector);
        cancel(id, SPONSOR);
    }

    function test_twelve_evenly_spaced_interim_rounds_share_half_of_the_fee() public {
        for (uint256 i = 1; i <= 12; ++i) {
            eq(settlements.nextRoundAt(id), jobOf(id).startedAt + i * (DURATION / 13));
            settle(id, _correct());
            eq(_fees(0), i * INTERIM_FEE / 6);
        }
        eq(settlements.nextRoundAt(id), type(uint40).max);
        reach(jobOf(id).workEnd - 1);
        _cannotOpen(13);
        _close();
        eq(_fees(0), FEE / 6);
    }

    function test_a_small_fee_admits_fewer_rounds() public {
        (offer.reward, offer.validatorFee) = (1000 ether, 60 ether - 1);
        id = work(openTraining());
        eq(settlements.nextRoundAt(id), jobOf(id).startedAt + DURATION / 3);
        settle(id, paying(id, WORKER, 1));
        eq(escrow.ledger(id).feeSpent, 15 ether - 1);
    }

    function test_when_a_round_can_be_opened() public {
        reach(settlements.nextRoundAt(id) - 1);
        _cannotOpen(1);
        skip(1 days);
        _cannotOpen(2);
        openRound(id, STRANGER);
        eq(balance(STRANGER), FUNDS);
        eq(settlements.nextRoundAt(id), block.timestamp + DURATION / 13);
        skip(1 days);
        _cannotOpen(2);
        id = openTraining();
        skip(1 days);
        _cannotOpen(1);
        reach(jobOf(work(id)).workEnd);
        eq(settlements.nextRoundAt(id), type(uint40).max);
        _cannotOpen(1);
        eq(settlements.nextRoundAt(open(Kind.Training, SPONSOR)), type(uint40).max);
        id = openCampaign();
        submit(id, WORKER);
        skip(DURATION / 2);
        _cannotOpen(1);
    }

    function test_a_last_interim_result_ends_the_work_and_a_closing_round_pays_the_rest() public {
        Ballot memory ballot = paying(id, WORKER, 1);
        ballot.result.last = true;
        openRound(id, WORKER);
        decide(id, 6, ballot);
        certify(id, 20);
        next(id);
        _workHasEnded();
        decide(id, 6, _correct());
        next(id);
        _ended(State.Settled, REWARD);
    }

    function test_a_late_interim_result_does_not_extend_the_work() public {
        openRound(id, WORKER);
        certify(id, 100);
        uint256 workEnd = block.timestamp;
        next(id);
        decide(id, 6, _correct());
        require(roundOf(id).closing && jobOf(id).workEnd == workEnd);
    }

    function test_a_fallback_to_the_jury_ends_the_work() public {
        openRound(id, WORKER);
        next(id);
        decide(id, 6, _correct());
        _workHasEnded();
        eq(roundOf(id).attempt, 0);
    }

    function test_a_replaced_result_ends_the_work() public {
        openRound(id, WORKER);
        decide(id, 4, _accusation());
        appeal(id, STRANGER);
        decide(id, 6, _correct());
        _workHasEnded();
    }

    function test_an_upheld_or_undecided_appeal_does_not_end_the_work() public {
        for (uint256 jurors = 0; jurors <= 6; jurors += 6) {
            openRound(id, WORKER);
            decide(id, 6, _correct());
            appeal(id, STRANGER);
            decide(id, jurors, _correct());
            next(id);
            require(roundOf(id).stage == Stage.Idle);
            eq(jobOf(id).workEnd, jobOf(id).startedAt + DURATION);
        }
    }

    function test_an_accusation_during_the_closing_round_causes_exactly_one_more() public {
        next(id);
        accuse(id, STRANGER);
        decide(id, 6, _correct());
        reach(roundOf(id).appealEnd);
        vm.expectEmit(address(settlements));
        emit Settlements.RoundSettled(id, 1, 1, _correct().result, Review.None);
        advance(id);
        require(roundOf(id).number == 2 && roundOf(id).closing && _fees(0) == FEE / 2 / 6);
        eq(claim(id, WORKER, PAY), PAY);
        fails(TrainingRegistry.AccusationsClosed.selector, STRANGER);
        training.accuse(id, Role.Trainer, CID);
        decide(id, 6, judging(_correct(), 1, WORKER));
        next(id);
        _ended(State.Settled, REWARD);
        require(staked(WORKER) == 0 && _fees(0) == FEE / 6);
    }

    function test_the_first_closing_result_stands_if_the_second_round_fails() public {
        next(id);
        accuse(id, STRANGER);
        decide(id, 6, _correct());
        while (jobOf(id).endedAt == 0) next(id);
        _ended(State.Refunded, REWARD);
        eq(claim(id, WORKER, PAY), PAY);
    }

    function test_no_closing_round_is_added_after_the_expiry() public {
        next(id);
        accuse(id, STRANGER);
        decide(id, 6, _correct());
        reach(jobOf(id).expiry);
        advance(id);
        _ended(State.Settled, REWARD);
    }

    function test_upholding_neither_shortens_the_appeal_period_nor_bars_others() public {
        _appealed();
        _notAppealable(1);
        eq(settlements.appealFee(id), 2 * FEE);
        uint256 deadline = roundOf(id).appealEnd;
        decide(id, 6, faulting(_accusation()));
        require(roundOf(id).review == Review.Upheld && roundOf(id).appealEnd == deadline);
        require(_fees(5) == 2 * FEE / 6 && balance(STRANGER) == FUNDS - 2 * FEE);
        appeal(id, WORKER);
        next(id);
        next(id);
        _ended(State.Settled, FEE + 1);
        eq(staked(WORKER), 0);
    }

    function test_an_undecided_appeal_pays_but_slashes_nobody() public {
        _appealed();
        decide(id, 3, faulting(_correct()));
        next(id);
        _ended(State.Settled, FEE + 1);
        require(staked(WORKER) == TRAINER_STAKE && staked(validator(0)) == STAKE);
    }

    function test_a_fault_slashes_the_backers_and_rewards_the_challenger() public {
        _appealed();
        decide(id, 6, faulting(_correct()));
        _ended(State.Settled, REWARD);
        stakes.limitWeight(validator(3));
        eq(stakes.weightAt(validator(3), uint40(block.timestamp)), STAKE - REWARD / 4);
        require(staked(validator(4)) == STAKE && staked(WORKER) == TRAINER_STAKE);
        eq(balance(STRANGER), FUNDS + 3 * FEE);
    }

    function test_a_fault_without_a_result_still_voids_the_result() public {
        _appealed();
        decide(id, 6, faulting(abstention()));
        decide(id, 6, faulting(_correct()));
        _ended(State.Settled, REWARD);
        eq(balance(STRANGER), FUNDS + 3 * FEE);
    }

    function test_a_replacement_without_a_quorum_for_fault_slashes_nobody() public {
        _appealed();
        decide(id, 3, faulting(_correct()), _correct());
        _ended(State.Settled, REWARD);
        require(staked(validator(0)) == STAKE && balance(STRANGER) == FUNDS - FEE);
    }

    function test_after_a_fault_the_work_ends_and_the_jury_decides_the_closing_round() public {
        openRound(id, validator(0));
        decide(id, 4, _accusation());
        appeal(id, STRANGER);
        decide(id, 6, faulting(_correct()));
        _workHasEnded();
        decide(id, 6, _correct());
        _ended(State.Settled, REWARD);
        require(roundOf(id).stage == Stage.Idle && roundOf(id).review == Review.None);
    }

    function test_silence_in_a_failed_vote_costs_no_stake() public {
        next(id);
        decide(id, 3, abstention());
        decide(id, 6, _correct());
        _ended(State.Settled, REWARD);
        require(staked(validator(2)) == STAKE && staked(validator(3)) == STAKE);
        require(!roundOf(id).escalated && _fees(0) == FEE / 6);
    }

    function test_a_member_that_accepts_during_a_vote_raises_the_fee_of_the_jury() public {
        id = open(Kind.Training, SPONSOR);
        draw(id, SALT);
        accept(id, 0, 4);
        skip(1);
        certify(work(id), 100);
        advance(id);
        accept(id, 4, 5);
        next(id);
        decide(id, 6, _correct());
        eq(_fees(5), FEE * 12 / 18 / 6); // four of the 15 accepted tickets can block
    }

    function test_a_result_beyond_the_budget_is_no_result() public {
        next(id);
        decide(id, 6, paying(id, WORKER, PAY + 1));
        eq(roundOf(id).attempt, 1);
    }

    function test_the_jury_tries_an_interim_round_twice_and_the_last_five_times() public {
        openRound(id, WORKER);
        for (uint256 votes = 0; votes < 3; ++votes) {
            next(id);
        }
        _workHasEnded();
        while (jobOf(id).endedAt == 0) next(id);
        eq(voting.voteCount(), 3 + 6);
        _ended(State.Refunded, FEE);
        eq(wealth(validator(0)), FUNDS);
    }

    function test_no_vote_is_repeated_beyond_the_expiry() public {
        next(id);
        reach(jobOf(id).expiry - 3 * WINDOW + 1);
        advance(id);
        _ended(State.Refunded, FEE);
    }

    function test_expiry_refunds_an_open_appeal() public {
        reach(jobOf(id).expiry - 3 * WINDOW);
        _appealed();
        reach(jobOf(id).expiry);
        advance(id);
        _ended(State.Refunded, FEE);
        eq(balance(STRANGER), FUNDS);
    }

    function test_cancellation_gives_notice_and_pays_for_work() public {
        fails(Settlements.NotSponsor.selector);
        cancel(id, STRANGER);
        cancel(id, SPONSOR);
        eq(jobOf(id).workEnd, block.timestamp + 1 days + WINDOW);
        fails(Settlements.NotCancelable.selector);
        cancel(id, SPONSOR);
        next(id);
        decide(id, 6, _correct());
        next(id);
        _ended(State.Settled, REWARD);
    }

    function test_a_public_deployment_has_no_operator() public {
        vm.assertEq(settlements.operator(), address(0));
        address[4] memory accounts = [TREASURY, GUARDIAN, address(system), SPONSOR];
        for (uint256 i = 0; i < accounts.length; ++i) {
            fails(Settlements.NotOperator.selector, accounts[i]);
            settlements.cancelAsOperator(id);
        }
    }

    function test_cancellation_never_extends_a_job() public {
        reach(jobOf(id).workEnd - 1);
        cancel(id, SPONSOR);
        eq(jobOf(id).workEnd, block.timestamp + 1);
    }

    function test_an_unused_job_pays_for_the_time_that_stake_was_allocated() public {
        id = openCampaign();
        skip(DURATION / 2 - 1);
        cancel(id, SPONSOR);
        eq(_fees(0), FEE / 4 / 6);
        id = openCampaign();
        skip(2 * DURATION);
        advance(id);
        eq(escrow.ledger(id).refunded, REWARD - FEE / 2);
    }

    function _correct() private view returns (Ballot memory) {
        return paying(id, WORKER, PAY);
    }

    function _accusation() private view returns (Ballot memory) {
        return judging(paying(id, STRANGER, 1), 0, WORKER);
    }

    /// @dev The previous transaction has ended the work, and opened the closing round.
    function _workHasEnded() private view {
        eq(jobOf(id).workEnd, block.timestamp);
        require(roundOf(id).closing && roundOf(id).stage == Stage.Voting);
    }

    function _close() private {
        next(id);
        decide(id, 6, _correct());
        next(id);
        _ended(State.Settled, REWARD);
    }

    function _appealed() private {
        next(id);
        decide(id, 4, _accusation());
        appeal(id, STRANGER);
    }

    function _fees(uint256 i) private view returns (uint256) {
        return balance(validator(i)) + STAKE - FUNDS;
    }

    function _cannotOpen(uint32 number) private {
        fails(Settlements.CannotOpenRound.selector, STRANGER);
        settlements.openRound(id, number);
    }

    function _notAppealable(uint32 number) private {
        fails(Settlements.NotAppealable.selector, STRANGER);
        settlements.appeal(id, number);
    }

    function _ended(State state, uint256 spent) private view {
        require(jobOf(id).state == state && !settlements.isDue(id));
        eq(balance(SPONSOR), FUNDS - OPENING_FEE - spent);
        eq(roundOf(id).juryFee + allocated(Role.Validator, validator(5)), 0);
    }
}
