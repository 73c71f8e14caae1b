// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

/// @notice Gas of the packaged bytecode. `setUp` is a transaction of its own, so the tests start with cold storage.
contract GasTest is World {
    uint256 private constant LIMIT = 16_000_000;
    uint256 private _id;

    event log_named_uint(string key, uint256 value);

    /// @dev A jury of 256 validators, with long histories of stake, finds a full committee at fault.
    function setUp() public override {
        deploy(true);
        addValidators(256, 2001 ether);
        mature();
        for (uint256 i = 0; i < 256; ++i) {
            unstake(Role.Validator, validator(i), 1 ether);
            skip(1);
        }
        _id = work(openTraining());
        Ballot memory ballot = faulting(paying(_id, WORKER, PAY));
        address[] memory members = committees.members(_id);
        address[] memory trainers = new address[](64);
        for (uint256 i = 0; i < 64; ++i) {
            supply(person(i));
            applyFor(_id, trainers[i] = person(i));
            // The most penalties that a result can hold.
            accuse(_id, members[i % members.length]);
            judging(ballot, i, person(i));
        }
        giveSeats(_id, trainers);
        openRound(_id, WORKER);
        decide(_id, 256, paying(_id, STRANGER, PAY));
        appeal(_id, WORKER);
        commit(_id, 0, 256, ballot);
        reveal(_id, 0, 256, ballot);
    }

    function test_worst_advance_that_opens_the_last_round() public {
        reach(jobOf(_id).workEnd);
        _measureAdvance();
        eq(roundOf(_id).number, 2);
    }

    function test_worst_advance_that_ends_the_job() public {
        reach(jobOf(_id).expiry);
        _measureAdvance();
        eq(jobOf(_id).endedAt, block.timestamp);
    }

    function test_1000_trainers_stake_and_join_at_constant_gas() public {
        // The first call warms the storage that all trainers share.
        this.measureJoin(person(100));
        uint256 first = this.measureJoin(person(101));
        for (uint256 i = 1; i < 1000; ++i) {
            eq(this.measureJoin(person(101 + i)), first);
        }
        emit log_named_uint("stake, bind and join", first);
    }

    /// @dev External, so that the test's own memory does not grow.
    function measureJoin(address who) external returns (uint256 gas) {
        supply(who);
        gas = gasleft();
        applyFor(_id, who);
        gas -= gasleft();
    }

    function _measureAdvance() private {
        uint256 gas = gasleft();
        advance(_id);
        gas -= gasleft();
        emit log_named_uint("advance", gas);
        vm.assertLe(gas, LIMIT, "gas");
        eq(staked(person(63)), 0);
        for (uint256 i = 0; i < 256; ++i) {
            stakes.limitWeight(validator(i));
        }
        eq(stakes.totalWeightAt(uint40(block.timestamp)), 256 * 2000 ether - REWARD * 3 / 2);
    }
}

/// @notice Every transaction of a training job of one day, with 64 equal validators, eight trainers and drand.
/// @dev The figures are those of docs/reference/gas.md. Isolation makes each call a transaction with cold storage.
/// forge-config: default.isolate = true
contract JobGasTest is World {
    uint256 private constant ID = 1;
    uint256 private constant TRAINERS = 8;
    uint256 private _part;
    uint256 private _whole;

    event log_named_uint(string key, uint256 value);

    function setUp() public override {
        usesDrand = true;
        deploy(true);
        addValidators(64, STAKE + 1);
        mature();
        // Each change of stake lengthens the histories that a draw searches.
        for (uint256 i = 0; i < 64; ++i) {
            unstake(Role.Validator, validator(i), 1);
            skip(1);
        }
        for (uint256 i = 0; i < TRAINERS; ++i) {
            supply(person(i));
        }
        offer.duration = 1 days;
    }

    function test_a_whole_job() public {
        _form();
        _begin();
        while (settlements.nextRoundAt(ID) != type(uint40).max) {
            openRound(ID, STRANGER);
            _count();
            _vote();
            _finalize("interim round");
        }
        vm.assertLe(_certify(20), 150_000, "certificate");
        _part += _certify(100);
        _advance();
        _vote();
        _finalize("closing round");
        require(jobOf(ID).state == State.Settled);
        _leave();
        emit log_named_uint("whole job", _whole);
        vm.assertLe(_whole, 25_000_000, "job");
    }

    function test_an_appeal() public {
        _form();
        _begin();
        next(ID);
        decide(ID, 64, paying(ID, person(0), 1));
        appeal(ID, STRANGER);
        _count();
        _vote();
        _log("appeal");
    }

    function _form() private {
        DrandBeacon beacon = DrandBeacon(address(committees.beacon()));
        reach(DRAND_TIME - beacon.leadSeconds() - 1);
        open(Kind.Training, SPONSOR);
        _count();
        _advance();
        beacon.relay(DRAND_ROUND, DRAND_SIGNATURE);
        _count();
        _advance();
        for (uint256 i = 0; i < 64; ++i) {
            if (committees.seat(ID, validator(i)).weight == 0) continue;
            accept(ID, i, i + 1);
            _count();
        }
        eq(committees.members(ID).length, 18);
        _log("open and form");
    }

    function _begin() private {
        Seating memory seating = Seating(new address[](TRAINERS));
        for (uint256 i = 0; i < TRAINERS; ++i) {
            applyFor(ID, seating.trainers[i] = person(i));
            _count();
        }
        training.seat(ID, seating, _quorum(digestOf(ID, seating)));
        _count();
        training.restart(ID, alone(person(0)), _quorum(digestOf(ID, alone(person(0)))));
        _count();
        _log("join and begin");
    }

    function _certify(uint32 step) private returns (uint256 gas) {
        training.certify(ID, upTo(step), _quorum(digestOf(ID, upTo(step))));
        gas = vm.lastCallGas().gasTotalUsed;
        emit log_named_uint("certificate", gas);
    }

    function _vote() private {
        uint256 voteId = roundOf(ID).voteId;
        Ballot memory ballot = paying(ID, person(0), roundOf(ID).number);
        ballot.witness = -1;
        for (uint256 turn = 0; turn < 3 * 64; ++turn) {
            address voter = validator(turn % 64);
            if (voting.weightOf(voteId, voter) == 0) continue;
            bytes32 commitment = voting.commitmentOf(voteId, voter, ballot, SALT);
            by(voter);
            if (turn < 64) voting.report(voteId, hex"ffffffffffffffff");
            else if (turn < 128) voting.commit(voteId, commitment);
            else voting.reveal(voteId, ballot, SALT);
            _count();
        }
        _advance();
    }

    /// @dev One claim stands for that of each trainer.
    function _finalize(string memory title) private {
        reach(roundOf(ID).appealEnd);
        _advance();
        claim(ID, person(0), roundOf(ID).number);
        _part += TRAINERS * vm.lastCallGas().gasTotalUsed;
        _log(title);
    }

    function _leave() private {
        address[] memory members = committees.members(ID);
        for (uint256 i = 0; i <= members.length; ++i) {
            escrow.collect(i < members.length ? members[i] : SPONSOR);
            _count();
        }
        for (uint256 i = 0; i < TRAINERS; ++i) {
            training.release(ID, person(i));
            _count();
        }
        _log("collect and release");
    }

    /// @dev Twelve signatures, the most that a quorum needs.
    function _quorum(bytes32 digest) private view returns (bytes memory signatures) {
        signatures = signedBy(ID, 0, 64, digest);
        assembly {
            mstore(signatures, mul(12, 65))
        }
    }

    function _advance() private {
        advance(ID);
        _count();
    }

    function _count() private {
        uint256 gas = vm.lastCallGas().gasTotalUsed;
        require(gas > 21_000, "not a whole transaction");
        _part += gas;
    }

    function _log(string memory title) private {
        emit log_named_uint(title, _part);
        _whole += _part;
        _part = 0;
    }
}
