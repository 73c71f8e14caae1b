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
        training.checkTerms(offer, TrainingTerms(0, 100_000 ether, 1, 1, WINDOW, 256));
        for (uint256 i = 0; i < 8; ++i) {
            TrainingTerms memory terms = trainingTerms;
            if (i < 2) terms.stake = i == 0 ? 10 ether - 1 : 100_000 ether + 1;
            else if (i < 4) terms.stallSeconds = i == 2 ? 0 : WINDOW + 1;
            else if (i < 6) terms.minTrainers = i == 4 ? 0 : 257;
            else if (i == 6) terms.steps = 0;
            else terms.segmentSteps = 0;
            outOfRange();
            training.openTraining(offer, terms);
        }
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

    function test_leaving_before_work_releases_the_stake_at_once() public {
        _leave();
        eq(allocated(Role.Trainer, STRANGER), 0);
        fails(TrainingRegistry.NotTrainer.selector);
        _leave();
        join(ID, STRANGER);
    }

    function test_leaving_later_waits_for_a_round_that_opens_a_window_afterward() public {
        work(ID);
        _leave();
        fails(TrainingRegistry.NotTrainer.selector);
        _post(STRANGER, 9, CID);
        skip(WINDOW - 1);
        settle(ID, paying(ID, WORKER, 1));
        fails(TrainingRegistry.NothingToRelease.selector);
        training.release(ID, STRANGER);
        settle(ID, paying(ID, WORKER, 1));
        training.release(ID, STRANGER);
        eq(allocated(Role.Trainer, STRANGER), 0);
        require(!training.isReleasable(ID, STRANGER) && !training.isReleasable(ID, WORKER));
        reach(jobOf(ID).expiry);
        advance(ID);
        require(training.isReleasable(ID, WORKER));
    }

    function test_posts() public {
        fails(TrainingRegistry.NotRunning.selector);
        _post(STRANGER, 9, CID);
        work(ID);
        for (uint256 i = 0; i < 3; ++i) {
            outOfRange();
            _post(WORKER, [4, 100, 9][i], i == 2 ? "" : CID);
        }
        _post(STRANGER, 5, CID);
        vm.expectEmit(address(training));
        emit TrainingRegistry.RecordPosted(ID, WORKER, 5, 99, SALT, CID);
        _post(WORKER, 99, CID);
        fails(TrainingRegistry.DuplicateRecord.selector);
        _post(WORKER, 9, CID);
        reach(jobOf(ID).workEnd);
        fails(TrainingRegistry.NotRunning.selector);
        _post(WORKER, 9, CID);
    }

    function test_penalties_take_only_this_jobs_allocation_and_skip_other_names() public {
        join(openTraining(), STRANGER);
        Ballot memory ballot = paying(work(ID), WORKER, 1);
        uint256[] memory names = new uint256[](4);
        (names[0], names[1], names[2]) = (uint160(STRANGER), uint160(STRANGER), uint160(SPONSOR));
        (ballot.result.penalties, ballot.result.rollback) = (names, true);
        settle(ID, ballot);
        require(staked(STRANGER) == TRAINER_STAKE && escrow.ledger(ID).slashed == TRAINER_STAKE);
        require(training.trainer(ID, STRANGER).banned && !training.trainer(ID, SPONSOR).banned);
        eq(training.rollbacks(ID), 1);
        fails(TrainingRegistry.NotTrainer.selector);
        _post(STRANGER, 9, CID);
    }

    function _cannotJoin(uint256 id, address who, bytes4 reason) private {
        fails(reason, who);
        training.join(id);
    }

    function _leave() private {
        by(STRANGER);
        training.leave(ID);
    }

    function _post(address who, uint32 lastStep, string memory cid) private {
        by(who);
        training.postRecord(ID, 5, lastStep, SALT, cid);
    }
}
