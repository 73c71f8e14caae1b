// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

/// @notice Gas of the packaged bytecode. `setUp` is a transaction of its own, so the tests start with cold storage.
contract GasTest is World {
    uint256 private constant LIMIT = 16_000_000;
    uint256 private _id;

    event log_named_uint(string key, uint256 value);

    /// @dev All 64 validators are invited, allocate all their stake, hold no tokens, and find themselves at fault.
    function setUp() public override {
        deploy(true);
        addValidators(64, 1000 ether);
        for (uint256 i = 0; i < 64 * 8; ++i) {
            skip(1);
            stake(Role.Validator, validator(i % 64), 125 ether);
        }
        mature();
        offer.reward = 64_000 ether;
        _id = open(Kind.Training, SPONSOR);
        invite(_id);
        accept(_id, 0, 64);
        Ballot memory ballot = faulting(paying(_id, WORKER, PAY));
        work(_id);
        for (uint256 i = 0; i < 64; ++i) {
            supply(person(i));
            join(_id, person(i));
            // The most penalties that a result can hold, each for another account.
            accuse(_id, validator(i));
            judging(ballot, i, person(i));
            by(validator(i));
            token.burn(FUNDS - 2000 ether - BOND);
        }
        openRound(_id, WORKER);
        decide(_id, 64, paying(_id, STRANGER, PAY));
        appeal(_id, WORKER);
        commit(_id, 0, 64, ballot);
        reveal(_id, 0, 64, ballot);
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
        join(_id, who);
        gas -= gasleft();
    }

    function _measureAdvance() private {
        uint256 gas = gasleft();
        advance(_id);
        gas -= gasleft();
        emit log_named_uint("advance", gas);
        vm.assertLe(gas, LIMIT, "gas");
        eq(stakes.stakeOf(Role.Validator, validator(63)) + staked(person(63)), 0);
    }
}

/// @notice The gas of a certificate, as a transaction of its own.
contract CertificateGasTest is World {
    uint256 private constant TRANSACTION_GAS = 21_000;
    bytes private _call;

    event log_named_uint(string key, uint256 value);

    /// @dev Eighteen equal validators hold one ticket each, so a quorum has as many signers as it can.
    function setUp() public override {
        deploy(true);
        addValidators(18, STAKE);
        mature();
        uint256 id = work(openTraining());
        _call = abi.encodeCall(training.certify, (id, upTo(20), signedBy(id, 0, 12, digestOf(id, upTo(20)))));
    }

    function test_a_certificate_of_twelve_signers() public {
        (address target, bytes memory data) = (address(training), _call);
        require(target.code.length != 0); // the target of a transaction is warm
        uint256 gas = gasleft();
        (bool success,) = target.call(data);
        gas = gas - gasleft() + TRANSACTION_GAS;
        for (uint256 i = 0; i < data.length; ++i) {
            gas += data[i] == 0 ? 4 : 16;
        }
        emit log_named_uint("certify", gas);
        require(success);
        vm.assertLe(gas, 170_000, "gas");
    }
}
