// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Handler} from "./Handler.sol";
import {vm} from "./Vm.sol";

/// @notice I1, I4 and I6 of docs/protocol.md, solvency and allocations. `Handler` defines them.
contract InvariantsTest {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    Handler private _handler;
    bytes4[] private _actions =
        [Handler.wait.selector, Handler.sponsor.selector, Handler.interfere.selector, Handler.restake.selector];
    string[] private _states = [
        "settlements",
        "refunds",
        "cancellations",
        "invitations",
        "honest appeals",
        "coalition appeals",
        "faults",
        "replacements",
        "fallbacks",
        "escalated rounds",
        "slashed trainers"
    ];

    event log_named_uint(string key, uint256 value);

    function setUp() public {
        _handler = new Handler();
        _handler.setUp();
    }

    function targetContracts() external view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(_handler);
    }

    function targetSelectors() external view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(_handler), _actions);
    }

    /// @dev One function, because Forge runs a separate campaign for each.
    function invariant_I1_I4_I6_solvency_and_allocations() public {
        _handler.checkHonestStake();
        _handler.checkCosts();
        _handler.checkTermination();
        _handler.checkSolvency();
        _handler.checkAllocations();
    }

    function afterInvariant() public {
        _handler.drain();
        invariant_I1_I4_I6_solvency_and_allocations();
    }

    /// @notice The invariants are not vacuous: runs like the fuzzer's reach every state. `-vv` prints the counts.
    function test_random_runs_reach_every_state() public {
        uint256[] memory counts = new uint256[](_states.length);
        uint256 snapshot = vm.snapshotState();
        for (uint256 run = 0; run < 12; ++run) {
            _walk(run);
            for (uint256 i = 0; i < counts.length; ++i) {
                counts[i] += _handler.seen(_states[i]);
            }
            vm.revertToState(snapshot);
        }
        for (uint256 i = 0; i < counts.length; ++i) {
            emit log_named_uint(_states[i], counts[i]);
            vm.assertLe(1, counts[i], string.concat("never reached: ", _states[i]));
        }
    }

    function _walk(uint256 run) private {
        for (uint256 step = 0; step < 64; ++step) {
            if (step % 16 == 15) invariant_I1_I4_I6_solvency_and_allocations();
            uint256 random = uint256(keccak256(abi.encode(run, step)));
            bytes memory data = abi.encodeWithSelector(_actions[random % _actions.length], random);
            (bool success, bytes memory reason) = address(_handler).call(data);
            if (success) continue;
            assembly {
                revert(add(reason, 32), mload(reason))
            }
        }
        afterInvariant();
    }
}
