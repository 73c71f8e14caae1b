// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

/// @notice The packaged key and schedule, against rounds that drand's evmnet has published.
contract DrandBeaconTest is World {
    bytes32 private constant RANDOMNESS = 0x4da14d73e62d0c909d143e61a2adce866f6be3e7a9d58b1e32a95c87e780569c;
    uint256 private constant FIELD = 0x30644e72e131a029b85045b68181585d97816a916871ca8d3c208c16d87cfd47;
    DrandBeacon private _beacon;

    function setUp() public override {
        usesDrand = true;
        super.setUp();
        _beacon = DrandBeacon(address(committees.beacon()));
    }

    function test_real_rounds_give_their_published_randomness() public view {
        vm.assertEq(_beacon.verify(DRAND_ROUND, DRAND_SIGNATURE), RANDOMNESS);
        bytes memory later = hex"2a00723406b37f4faac16d57d462a728264f3931bb38fa14db95fb25486c0bac"
            hex"0ec69c200c6e2602a821bdaeecf4016b706024b24232f40e7cfc9dc36c9ff830";
        vm.assertEq(_beacon.verify(21_938_904, later), 0xed85718ebf25cd883497405d475771bf9509fb042b4775c7e0a010105952273e);
    }

    function test_a_round_has_one_signature_in_one_encoding() public {
        (uint256 x, uint256 y) = abi.decode(DRAND_SIGNATURE, (uint256, uint256));
        _refused(DRAND_ROUND + 1, DRAND_SIGNATURE);
        _refused(DRAND_ROUND, abi.encode(x, FIELD - y));
        _refused(DRAND_ROUND, abi.encode(x + FIELD, y));
        _refused(DRAND_ROUND, abi.encode(x, y, 0));
        _refused(DRAND_ROUND, abi.encode(0, 0));
    }

    function test_a_request_names_the_first_round_after_the_lead() public view {
        eq(_beacon.roundAfter(DRAND_TIME - _beacon.leadSeconds() - 1), DRAND_ROUND);
        eq(_beacon.roundAfter(DRAND_TIME - _beacon.leadSeconds()), DRAND_ROUND + 1);
    }

    function test_withholding_a_seed_gains_no_other_draw() public {
        reach(DRAND_TIME - _beacon.leadSeconds() - 1);
        uint256 id = open(Kind.Training, SPONSOR);
        advance(id);
        mine(SALT);
        skip(7 * WINDOW);
        require(!settlements.isDue(id));
        _beacon.relay(DRAND_ROUND, DRAND_SIGNATURE);
        _beacon.relay(DRAND_ROUND, "");
        vm.assertEq(_beacon.seed(DRAND_ROUND), RANDOMNESS);
        advance(id);
        eq(committees.committee(id).draw, 1);
        eq(committees.seat(id, validator(0)).weight, 3);
    }

    function _refused(uint64 round, bytes memory signature_) private {
        fails(DrandBeacon.InvalidRound.selector);
        _beacon.relay(round, signature_);
    }
}
