// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract TrainingRegistryTest is World {
    uint256 private constant ID = 1;

    function setUp() public override {
        super.setUp();
        join(openTraining(), STRANGER);
    }

    function test_bounds_of_terms() public {
        training.checkTerms(offer, TrainingTerms(0, 100_000 ether, 1, 64, 64));
        for (uint256 i = 0; i < 7; ++i) {
            TrainingTerms memory terms = trainingTerms;
            if (i < 2) terms.stake = i == 0 ? 10 ether - 1 : 100_000 ether + 1;
            else if (i < 4) terms.minTrainers = i == 2 ? 0 : 65;
            else if (i < 6) terms.seats = i == 4 ? 0 : 65;
            else terms.steps = 0;
            outOfRange();
            training.openTraining(offer, terms, namedTrainers);
        }
    }

    function test_the_fee_covers_two_interim_and_two_closing_rounds() public {
        training.checkTerms(JobTerms(0, CID, 200 ether, 40 ether, DURATION, WINDOW), trainingTerms);
        outOfRange();
        training.checkTerms(JobTerms(0, CID, 200 ether, 40 ether - 1, DURATION, WINDOW), trainingTerms);
        vm.expectRevert(abi.encodeWithSelector(Bounds.OutOfRange.selector, "reward", 50 ether, 200 ether, type(uint96).max));
        training.checkTerms(JobTerms(0, CID, 50 ether, 10 ether, DURATION, WINDOW), trainingTerms);
    }

    function test_peers() public {
        fails(TrainingRegistry.InvalidPeerBinding.selector);
        training.bindPeer(0, new bytes(64));
        fails(TrainingRegistry.InvalidPeerBinding.selector);
        training.bindPeer(SALT, new bytes(63));
        by(STRANGER);
        training.bindPeer(SALT, new bytes(64));
        require(training.peerOf(STRANGER) == SALT && training.trainer(ID, STRANGER).peerKey == peerKey(STRANGER));
        vm.expectEmit(address(training));
        emit TrainingRegistry.PeerAnnounced(address(this), "host", 9);
        training.announcePeer("host", 9);
    }

    function test_invalid_joins() public {
        _cannotJoin(ID, WORKER, TrainingRegistry.NoPeerBound.selector);
        _cannotJoin(ID, STRANGER, TrainingRegistry.AlreadyJoined.selector);
        _cannotJoin(open(Kind.Training, SPONSOR), STRANGER, TrainingRegistry.NotRunning.selector);
        _cannotJoin(openCampaign(), STRANGER, TrainingRegistry.NotRunning.selector);
        cancel(work(ID), SPONSOR);
        _cannotJoin(ID, SPONSOR, TrainingRegistry.NotRunning.selector);
    }

    function test_only_named_trainers_join_a_closed_job() public {
        trainingTerms.minTrainers = 1;
        namedTrainers.push(WORKER);
        uint256 closed = openTraining();
        _cannotJoin(closed, STRANGER, TrainingRegistry.NotNamed.selector);
        _cannotJoin(closed, SPONSOR, TrainingRegistry.NotNamed.selector);
        join(closed, WORKER);

        namedTrainers[0] = STRANGER;
        uint256 other = open(Kind.Training, SPONSOR);
        require(!training.admits(other, WORKER) && !training.admits(closed, STRANGER) && training.admits(ID, SPONSOR));
    }

    function test_bounds_of_named_trainers() public {
        trainingTerms.minTrainers = 2;
        for (uint256 i = 0; i < 2; ++i) {
            outOfRange();
            by(SPONSOR);
            training.openTraining(offer, trainingTerms, new address[](i == 0 ? 1 : 257));
        }
    }

    function test_leaving_before_work_releases_the_stake_at_once() public {
        _leave();
        eq(allocated(Role.Trainer, STRANGER), 0);
        fails(TrainingRegistry.NotTrainer.selector);
        _leave();
        join(ID, STRANGER);
    }

    function test_leaving_later_keeps_the_stake_liable_until_the_job_ends() public {
        work(ID);
        _leave();
        fails(TrainingRegistry.NotTrainer.selector);
        _leave();
        settle(ID, paying(ID, WORKER, 1));
        settle(ID, paying(ID, WORKER, 1));
        fails(TrainingRegistry.NothingToRelease.selector);
        training.release(ID, STRANGER);
        reach(jobOf(ID).expiry);
        advance(ID);
        training.release(ID, STRANGER);
        eq(allocated(Role.Trainer, STRANGER), 0);
        require(!training.isReleasable(ID, STRANGER) && training.isReleasable(ID, WORKER));
    }

    function test_only_a_seat_locks_stake() public {
        applyFor(work(ID), SPONSOR);
        eq(allocated(Role.Trainer, SPONSOR), 0);
        by(SPONSOR);
        training.leave(ID);
        join(ID, SPONSOR);
        eq(allocated(Role.Trainer, SPONSOR), TRAINER_STAKE);
        fails(TrainingRegistry.NotWaiting.selector, SPONSOR);
        training.stopWaiting(ID);
    }

    function test_unbonding_stake_backs_no_application() public {
        _leave();
        unstake(Role.Trainer, STRANGER, 1);
        _cannotJoin(ID, STRANGER, StakeManager.InsufficientStake.selector);
    }

    function test_a_seating_skips_those_without_an_application_or_free_stake() public {
        uint256 other = openTraining();
        applyFor(other, WORKER);
        by(WORKER);
        training.join(ID);
        giveSeats(other, alone(WORKER).roster);
        stake(Role.Trainer, SPONSOR, TRAINER_STAKE);

        address[] memory trainers = new address[](3);
        (trainers[0], trainers[1], trainers[2]) = (WORKER, SPONSOR, STRANGER);
        giveSeats(ID, trainers);
        require(!training.trainer(ID, WORKER).wasSeated && !training.trainer(ID, SPONSOR).wasSeated);
        eq(allocated(Role.Trainer, STRANGER), TRAINER_STAKE);
    }

    function test_a_seating_needs_a_quorum_and_enough_seats() public {
        trainingTerms.seats = 1;
        uint256 small = openTraining();
        Seating memory two = Seating(new address[](2));
        bytes memory signatures = signedBy(small, 0, validators, digestOf(small, two));
        outOfRange();
        training.seat(small, two, signatures);
        signatures = signedBy(ID, 0, 1, digestOf(ID, two));
        (bool succeeded,) = address(training).call(abi.encodeCall(training.seat, (ID, two, signatures)));
        require(!succeeded);
    }

    function test_a_replaced_trainer_can_be_slashed_and_a_waiting_one_cannot() public {
        work(ID); // which gives STRANGER's seat to WORKER
        applyFor(ID, SPONSOR);
        accuse(ID, WORKER);
        Ballot memory ballot = paying(ID, STRANGER, 1);
        judging(ballot, 0, STRANGER);
        judging(ballot, 0, SPONSOR);
        settle(ID, ballot);
        eq(staked(STRANGER), 0);
        eq(claim(ID, STRANGER, 1), 1);
        require(!training.trainer(ID, SPONSOR).banned);
    }

    function _cannotJoin(uint256 id, address who, bytes4 reason) private {
        fails(reason, who);
        training.join(id);
    }

    function _leave() private {
        by(STRANGER);
        training.leave(ID);
    }
}
