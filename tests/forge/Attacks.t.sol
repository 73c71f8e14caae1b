// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./Coalition.sol";

/// @notice Each test plays a job twice from the same state, honestly and under attack, and compares the balances.
/// @dev tests/attacks/test_contracts.py reads the logs. Tests named `residual` bound attacks that remain possible.
contract AttacksTest is Coalition {
    uint256 private id;
    /// @dev The coalition's further accounts.
    address[] private _sybils;
    int256 private _honestPlay;
    address[3] private _victims = [WORKER, SPONSOR, WATCHER];
    uint256[3] private _entitled;

    event log_named_int(string key, int256 value);

    // Sponsors

    function test_tiny_campaigns_with_short_windows() public {
        _begin(Kind.Training, SPONSOR, 6);
        _rejected(JobTerms("spec", CID, 1, 0, 24, 1));
        _rejected(JobTerms("spec", CID, 50 ether, 10 ether, 2 hours, 1));
        offer = JobTerms("spec", CID, 50 ether, 10 ether, 2 hours, 1 hours);
        for (uint256 i = 0; i < 2; ++i) {
            // Honest validators ignore the smallest admissible job, and the coalition lets its vote fail.
            uint256 bait = open(Kind.Campaign, EVE);
            draw(bait, grind(bait, 12));
            accept(bait, 0, CORRUPT);
            submit(bait, EVE);
            next(bait);
            next(bait);
            decide(bait, CORRUPT, theft(bait), paying(bait, WORKER, 0));
        }
        _judge();
    }

    function test_sponsor_withholds_the_reference() public {
        _baseline();
        id = open(Kind.Campaign, EVE);
        drawLast(id);
        accept(id, 0, CORRUPT);
        fails(SubmissionRegistry.CommitClosed.selector);
        submit(id, WORKER);
        skip(WINDOW);
        advance(id);
        _judge();
    }

    function test_sponsor_makes_an_accepted_job_impossible_to_check() public {
        _baseline();
        id = form(open(Kind.Campaign, EVE));
        submit(id, EVE);
        next(id);
        while (jobOf(id).endedAt == 0) decide(id, CORRUPT, theft(id), abstention());
        _judge();
    }

    function test_validator_fee_is_the_whole_reward() public {
        _rejected(JobTerms("spec", CID, REWARD, REWARD, DURATION, WINDOW));
        offer.validatorFee = REWARD / 5;
        _begin(Kind.Campaign, EVE, 6);
        cancel(id, EVE);
        _judge();
    }

    function test_huge_job_without_a_fee() public {
        _baseline();
        _rejected(JobTerms("spec", CID, REWARD, REWARD / 100 - 1, DURATION, WINDOW));
        (offer.reward, offer.validatorFee, trainingTerms.steps) = (200 ether, 40 ether, type(uint32).max);
        id = open(Kind.Training, EVE);
        drawLast(id);
        reach(jobOf(id).formBy);
        advance(id);
        eq(voting.voteCount(), 0);
        _judge();
    }

    function test_sponsor_locks_validator_stake() public {
        _baseline();
        _rejected(JobTerms("spec", CID, REWARD, FEE, 90 days + 1, WINDOW));
        offer.duration = 90 days;
        id = form(open(Kind.Training, EVE));
        reach(jobOf(id).workEnd - 1);
        cancel(id, EVE);
        vm.assertApproxEqAbs(FUNDS - balance(EVE), OPENING_FEE + FEE / 2, 0.01 ether);
        _judge();
    }

    function test_sponsor_locks_trainer_stake() public {
        _begin(Kind.Training, EVE, 6);
        by(WORKER);
        training.leave(id);
        skip(WINDOW);
        openRound(id, validator(CORRUPT));
        decide(id, CORRUPT, abstention(), _truth());
        next(id);
        // The sponsor cannot hold the stake beyond the expiry that the trainer saw when it joined.
        reach(jobOf(id).expiry);
        advance(id);
        training.release(id, WORKER);
        unstake(Role.Trainer, WORKER, TRAINER_STAKE);
        _judge();
    }

    function test_sponsor_runs_out_the_clock() public {
        _begin(Kind.Training, EVE, 6);
        cancel(id, EVE);
        reach(jobOf(id).workEnd - 1);
        openRound(id, EVE);
        // Three rounds, each appealed at the last second, with a failed jury vote and every transition a window late.
        for (uint256 i = 0; i < 3; ++i) {
            if (i == 1) accuse(id, EVE);
            _slowVote(ALL);
            reach(roundOf(id).appealEnd - 1);
            appeal(id, EVE);
            _slowVote(CORRUPT);
            _slowVote(ALL);
        }
        require(jobOf(id).state == State.Settled && roundOf(id).number == 3);
        _judge();
    }

    /// @notice The smallest job, for as long as possible, with as many rounds as anyone can cause.
    function test_rounds_burn_the_gas_of_validators() public {
        offer = JobTerms("spec", CID, 200 ether, 40 ether, 90 days, 1 hours);
        _begin(Kind.Training, EVE, 1);
        while (jobOf(id).endedAt == 0) {
            uint256 spent = escrow.ledger(id).feeSpent;
            if (settlements.nextRoundAt(id) != type(uint40).max) openRound(id, validator(0));
            else if (roundOf(id).stage == Stage.Idle) next(id);
            if (!training.docket(id).closed) accuse(id, EVE);
            decide(id, ALL, _truth());
            next(id);
            vm.assertLe(escrow.limits().minValidatorFee, escrow.ledger(id).feeSpent - spent, "a round at a loss");
        }
        eq(voting.voteCount(), 4);
        _judge();
    }

    // Stake

    function test_jury_of_32_small_accounts() public {
        _begin(Kind.Campaign, SPONSOR, 6);
        next(id);
        decide(id, ALL, _truth());
        _addSybils(32, Role.Validator, 1000 ether);
        skip(1);
        appeal(id, EVE);
        eq(voteOf(id).total, CORRUPT_STAKE + HONEST_STAKE);
        decide(id, CORRUPT, theft(id), _truth());
        _judge();
    }

    function test_stake_changed_after_the_seed() public {
        id = open(Kind.Training, SPONSOR);
        advance(id);
        mine(grind(id, 0));
        uint256 snapshot = vm.snapshotState();
        advance(id);
        accept(id, 0, ALL);
        work(id);
        _baseline(snapshot);
        unstake(Role.Validator, validator(0), CORRUPT_STAKE / 6);
        stake(Role.Validator, validator(6), FUNDS);
        skip(12);
        advance(id);
        accept(id, 0, ALL);
        work(id);
        _judge();
    }

    function test_a_third_of_the_stake_votes_alone() public {
        _begin(Kind.Campaign, SPONSOR, 6);
        next(id);
        decide(id, CORRUPT, theft(id), _truth());
        _judge();
    }

    /// @notice The coalition commits at once. With the jurors that are fast, that makes a quorum.
    function test_a_third_of_the_stake_hurries_the_jury() public {
        offer.window = 2 days;
        _begin(Kind.Training, SPONSOR, 7);
        next(id);
        next(id);
        commit(id, 0, CORRUPT, abstention());
        commit(id, CORRUPT, CORRUPT + 2, _truth());
        require(voteOf(id).committed >= voteOf(id).quorum);
        skip(2 days - 1);
        commit(id, CORRUPT + 2, ALL, _truth());
        reveal(id, CORRUPT, ALL, _truth());
        next(id);
        require(jobOf(id).state == State.Settled);
        _judge();
    }

    function test_majority_staked_just_in_time() public {
        _begin(Kind.Training, SPONSOR, 12);
        reach(jobOf(id).workEnd);
        stake(Role.Validator, validator(0), 400_000 ether);
        _capture(theft(id));
        _overrule(WATCHER);
        _judge();
    }

    function test_many_accounts_staked_just_in_time() public {
        _begin(Kind.Training, SPONSOR, 12);
        _capture(theft(id));
        _addSybils(64, Role.Validator, STAKE);
        for (uint256 i = 0; i < 64; ++i) {
            require(!attempt(_sybils[i], address(stakes), abi.encodeCall(stakes.mature, (_sybils[i]))));
        }
        skip(1);
        _overrule(WATCHER);
        _judge();
    }

    function test_64_accounts_close_a_role() public {
        _baseline();
        _addSybils(64, Role.Trainer, 1 ether);
        _addSybils(64, Role.Validator, 1000 ether);
        stake(Role.Trainer, WORKER, TRAINER_STAKE);
        stake(Role.Validator, WATCHER, 1001 ether);
        mature();
        eq(stakes.weightAt(WATCHER, uint40(block.timestamp)), 1001 ether);
        _judge();
    }

    function test_dust_stake_gets_a_seat() public {
        fails(StakeManager.BelowMinimumStake.selector);
        stake(Role.Validator, EVE, 1 ether);
        stake(Role.Validator, EVE, 1000 ether);
        _begin(Kind.Campaign, SPONSOR, 6);
        // Stake alone makes nobody a member.
        eq(committees.seat(id, EVE).weight, 0);
        _judge();
    }

    function test_one_trainer_stake_backs_two_jobs() public {
        uint256 other = openTraining();
        join(other, EVE);
        _begin(Kind.Training, SPONSOR, 6);
        fails(StakeManager.InsufficientStake.selector, EVE);
        training.join(id);
        _judge();
    }

    // Committees

    function test_captured_committee_unbonds_before_the_appeal() public {
        _begin(Kind.Training, SPONSOR, 12);
        _capture(theft(id));
        fails(JobEscrow.InvalidProof.selector);
        claim(id, EVE, PAY);
        for (uint256 i = 0; i < 6; ++i) {
            unstake(Role.Validator, validator(i), (CORRUPT_STAKE - REWARD) / 6);
            fails(StakeManager.InsufficientStake.selector);
            unstake(Role.Validator, validator(i), 1);
        }
        _overrule(WATCHER);
        require(_judge() <= -int96(REWARD));
    }

    function test_empty_root_freezes_the_escrow() public {
        _begin(Kind.Campaign, SPONSOR, 12);
        Ballot memory ballot = _truth();
        ballot.result.root = 0;
        _capture(ballot);
        _overrule(WATCHER);
        _judge();
    }

    function test_self_appeal_of_a_false_result() public {
        offer.validatorFee = REWARD / 5;
        _begin(Kind.Training, SPONSOR, 12);
        _capture(theft(id));
        appeal(id, EVE);
        decide(id, ALL, faulting(_truth()));
        require(_judge() <= -int96(REWARD / 2));
    }

    function test_self_appeal_after_destroying_the_inputs() public {
        _begin(Kind.Training, SPONSOR, 12);
        openRound(id, validator(0));
        decide(id, CORRUPT, theft(id), _truth());
        appeal(id, EVE);
        require(_judge() <= -int96(FEE));
    }

    function test_self_appeal_for_the_jury_fee() public {
        _begin(Kind.Campaign, SPONSOR, 6);
        next(id);
        decide(id, ALL, _truth());
        appeal(id, EVE);
        require(_judge() <= -int96(FEE * 4 / 3));
    }

    function test_blocking_by_abstention() public {
        _begin(Kind.Campaign, SPONSOR, 7);
        next(id);
        decide(id, CORRUPT, abstention(), _truth());
        require(_judge() <= -int96(FEE / 18));
    }

    function test_blocking_by_reporting_an_input_without_serving_it() public {
        _begin(Kind.Campaign, SPONSOR, 7);
        next(id);
        decide(id, CORRUPT, _truth(), abstention());
        require(_judge() <= -int96(FEE / 18));
    }

    function test_blocking_by_silence() public {
        _begin(Kind.Campaign, EVE, 7);
        next(id);
        _slowVote(ALL);
        require(_judge() <= -int96(FEE / 18));
    }

    function test_offline_validator_collects_a_fee() public {
        _begin(Kind.Campaign, SPONSOR, 1);
        next(id);
        _slowVote(ALL);
        require(_judge() == -int96(FEE / 18));
    }

    function test_guessed_result_without_recomputation() public {
        _begin(Kind.Training, SPONSOR, 6);
        next(id);
        Ballot memory guess = _truth();
        guess.witness = 1;
        decide(id, CORRUPT, guess, _truth());
        require(_judge() == -int96(FEE / 3));
    }

    function test_copied_commitment() public {
        _begin(Kind.Campaign, SPONSOR, 6);
        next(id);
        Ballot memory truth = _truth();
        commit(id, 1, ALL, truth);
        bytes32 copy = voting.voter(1, validator(CORRUPT)).content;
        by(validator(0));
        voting.commit(1, copy);
        reveal(id, 1, ALL, truth);
        fails(Voting.BallotMismatch.selector, validator(0));
        voting.reveal(1, truth, SALT);
        next(id);
        require(_judge() < 0);
    }

    function test_copied_result_with_dead_evidence() public {
        _begin(Kind.Training, SPONSOR, 6);
        next(id);
        Ballot memory copy = _truth();
        copy.result.evidenceCid = "dead";
        commit(id, 0, CORRUPT, copy);
        commit(id, CORRUPT, ALL, _truth());
        reveal(id, 0, CORRUPT, copy);
        reveal(id, CORRUPT, ALL, _truth());
        next(id);
        eq(bytes(voting.result(1).evidenceCid).length, bytes(CID).length);
        require(_judge() < 0);
    }

    // Contributors and trainers

    function test_payload_served_to_part_of_the_committee() public {
        _begin(Kind.Campaign, SPONSOR, 6);
        next(id);
        decide(id, ALL - 3, _truth(), abstention());
        _judge();
    }

    function test_input_shown_only_on_appeal() public {
        _begin(Kind.Campaign, SPONSOR, 6);
        next(id);
        Ballot memory without = _truth();
        without.result.evidenceCid = "one input fewer";
        decide(id, ALL, without);
        appeal(id, EVE);
        decide(id, CORRUPT, faulting(_truth()), _truth());
        require(_judge() < 0);
    }

    function test_campaign_filled_by_commit_and_revoke() public {
        _start(Kind.Campaign, SPONSOR, 6);
        _baseline();
        for (uint256 i = 1; i < campaignTerms.maxSubmissions; ++i) {
            uint256 submissionId = submit(id, EVE);
            by(EVE);
            submissions.revoke(submissionId);
        }
        require(_judge() < -int96(REWARD));
    }

    function test_cheat_leaves_before_the_audit() public {
        _begin(Kind.Training, SPONSOR, 6);
        join(id, EVE);
        by(EVE);
        training.leave(id);
        attempt(EVE, address(training), abi.encodeCall(training.release, (id, EVE)));
        accuse(id, WATCHER);
        require(_judge() == -int96(TRAINER_STAKE));
    }

    function test_cheat_accuses_itself() public {
        _begin(Kind.Training, SPONSOR, 6);
        join(id, EVE);
        accuse(id, validator(0));
        accuse(id, WATCHER);
        require(_judge() == -int96(TRAINER_STAKE * 3 / 4));
    }

    function test_flood_of_accusations_silences_a_member() public {
        _begin(Kind.Training, SPONSOR, 6);
        join(id, EVE);
        for (uint256 i = 0; i < 16; ++i) {
            accuse(id, EVE);
        }
        by(committees.members(id)[6]);
        training.accuse(id, Role.Validator, CID);
        require(_judge() == -int96(TRAINER_STAKE + 16 * BOND));
    }

    function test_a_third_of_the_stake_moves_the_head() public {
        _begin(Kind.Training, SPONSOR, 6);
        bytes memory signatures = signedBy(id, 0, CORRUPT, digestOf(id, upTo(100)));
        fails(Committees.NoQuorum.selector);
        training.certify(id, upTo(100), signatures);
        signatures = signedBy(id, 0, CORRUPT, digestOf(id, alone(EVE)));
        fails(Committees.NoQuorum.selector);
        training.restart(id, alone(EVE), signatures);
        _judge();
    }

    /// @notice If only a quorum accepts, one ticket can force a jury, in which the coalition has a larger share.
    function test_blocking_a_bare_quorum() public {
        id = open(Kind.Training, SPONSOR);
        draw(id, grind(id, 1));
        accept(id, 0, CORRUPT + 4);
        accept(id, ALL - 1, ALL);
        eq(committees.committee(id).accepted, 12);
        next(work(id));
        _baseline();
        decide(id, CORRUPT, abstention(), _truth());
        _judge();
    }

    /// @notice A captured committee whose inputs are gone is replaced without fault, which costs the victims one fee.
    function test_residual_captured_committee_destroys_its_inputs() public {
        _begin(Kind.Training, SPONSOR, 12);
        openRound(id, validator(0));
        decide(id, CORRUPT, theft(id), _truth());
        appeal(id, WATCHER);
        (int256 gain, int256 loss) = _measure();
        require(gain < 0 && loss <= int96(FEE));
    }

    /// @dev Starts a job in which the coalition holds `tickets` and WORKER works.
    function _start(Kind kind, address sponsor, uint256 tickets) private {
        id = open(kind, sponsor);
        draw(id, grind(id, tickets));
        accept(id, 0, CORRUPT);
        eq(committees.committee(id).accepted, tickets);
        accept(id, CORRUPT, ALL);
        skip(1);
        if (kind == Kind.Training) work(id);
        else show(submit(id, WORKER));
    }

    function _begin(Kind kind, address sponsor, uint256 tickets) private {
        _start(kind, sponsor, tickets);
        _baseline();
    }

    function _submitted() private view returns (bool) {
        return submissions.submission(id << 32 | 1).contributor == WORKER;
    }

    function _truth() private view returns (Ballot memory) {
        return withVerdicts(id, paying(id, WORKER, jobOf(id).reward / 2));
    }

    function _rejected(JobTerms memory terms) private {
        fails(Bounds.OutOfRange.selector, EVE);
        submissions.openCampaign(terms, campaignTerms);
    }

    function _capture(Ballot memory ballot) private {
        if (jobOf(id).kind == Kind.Training) accuse(id, EVE);
        next(id);
        decide(id, CORRUPT, ballot, _truth());
    }

    function _overrule(address challenger) private {
        appeal(id, challenger);
        decide(id, CORRUPT, theft(id), faulting(_truth()));
    }

    /// @dev Only the honest validators below `to` vote, at the last second, and the tally is a window late.
    function _slowVote(uint256 to) private {
        commit(id, CORRUPT, to, _truth());
        reach(voteOf(id).revealEnd - 1);
        reveal(id, CORRUPT, to, _truth());
        skip(WINDOW);
        advance(id);
    }

    function _addSybils(uint256 count, Role role, uint96 amount) private {
        for (uint256 i = 0; i < count; ++i) {
            address sybil = person(_sybils.length);
            _sybils.push(sybil);
            supply(sybil);
            stake(role, sybil, amount);
        }
    }

    /// @dev Everyone plays the rest of the job honestly, and whoever the final root names claims it.
    function _finish() private {
        if (id == 0) return;
        while (jobOf(id).endedAt == 0) {
            if (roundOf(id).stage == Stage.Voting) decide(id, ALL, _truth());
            else next(id);
        }
        Ledger memory ledger = escrow.ledger(id);
        if (ledger.total != 0) claim(id, ledger.root == leaf(id, EVE, ledger.total) ? EVE : WORKER, ledger.total);
        if (_submitted()) submissions.settleBond(id << 32 | 1);
    }

    function _baseline() private {
        _baseline(vm.snapshotState());
    }

    /// @dev Records the outcome of honest play, and returns to `snapshot`.
    function _baseline(uint256 snapshot) private {
        _finish();
        int256 honestPlay = coalitionWealth();
        uint256[3] memory entitled = [wealth(_victims[0]), wealth(_victims[1]), wealth(_victims[2])];
        vm.revertToState(snapshot);
        (_honestPlay, _entitled) = (honestPlay, entitled);
    }

    /// @return gain The coalition's tokens and stake, relative to honest play.
    /// @return loss Honest validators' lost stake, plus each other victim's shortfall relative to honest play.
    function _measure() private returns (int256 gain, int256 loss) {
        _finish();
        (gain, loss) = (coalitionWealth() - _honestPlay, int256(HONEST_STAKE - honestStake()));
        for (uint256 i = 0; i < _sybils.length; ++i) {
            gain += int256(wealth(_sybils[i])) - int96(FUNDS);
        }
        for (uint256 i = 0; i < _victims.length; ++i) {
            if (wealth(_victims[i]) < _entitled[i]) loss += int256(_entitled[i] - wealth(_victims[i]));
        }
        emit log_named_int("attacker_gain", gain);
        emit log_named_int("honest_loss", loss);
    }

    function _judge() private returns (int256) {
        (int256 gain, int256 loss) = _measure();
        require(gain <= 0, "the attack pays");
        require(loss == 0, "honest parties lost");
        return gain;
    }
}
