// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Handler} from "./Handler.sol";
import {vm} from "./Vm.sol";

/// @notice I1, I4 and I6 of docs/protocol.md#invariants, solvency and allocations. `Handler` checks them.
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
        "last draws",
        "honest appeals",
        "coalition appeals",
        "faults",
        "replacements",
        "fallbacks",
        "escalated rounds",
        "certificates",
        "convictions",
        "dismissals",
        "second closing rounds"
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

    /// @notice Found by the fuzzer: a false interim result is overturned, and the closing round follows it.
    function test_costs_hold_after_a_fault_in_an_interim_round() public {
        _handler.sponsor(2000000000000000000000);
        _handler.sponsor(47598120288130595845356612672790107);
        _handler.restake(12008);
        _handler.wait(1665003614482381542);
        _handler.wait(2084);
        _handler.wait(115792089237316195423570985008687907853269984665640564039457584007913129639932);
        _handler.wait(966570045012291504062030375);
        _handler.restake(200000000000000000000000);
        _handler.wait(12000000000000000000000);
        _handler.interfere(115792089237316195423570985008687907853269984665640564039457584007913129639934);
        _handler.sponsor(106234115272700908396801420598089222028714876035789516044529035279207421);
        _handler.wait(19961333188348575674345972519701241061807086654);
        _handler.wait(3393119750985860339907442233505237836908390819850672904496651);
        _handler.interfere(15465600);
        _handler.restake(100);
        _handler.interfere(99);
        _handler.interfere(35716);
        afterInvariant();
    }

    /// @notice Found by the fuzzer: the coalition replaces slashed stake, and would exceed a third if that kept its weight.
    function test_costs_hold_after_slashed_stake_is_replaced() public {
        _handler.interfere(160);
        _handler.interfere(100000000000000000);
        _handler.wait(148758552285693068335354324805304070457978563142835092005824611318);
        _handler.wait(3307423120569206078658194114);
        _handler.restake(10360709902713067130155630082858137987980511);
        _handler.sponsor(15);
        _handler.interfere(12264);
        _handler.interfere(51197349085731244910606487991478970287747099558432707593);
        _handler.restake(64);
        _handler.wait(764457069517491555876869046836);
        _handler.interfere(261955027074928879638240533936798520127035286101464922544323);
        _handler.interfere(36828451064940659958215062851848064672208146817183);
        _handler.interfere(200);
        _handler.wait(104259067171233703);
        _handler.sponsor(70324018412195);
        _handler.wait(200000000000000000000000);
        _handler.restake(51436);
        _handler.interfere(200000000000000000000000);
        _handler.wait(36244111805542158179997355131728);
        _handler.restake(88632217502081430727328392530088237779566942416173818530367144052427557709207);
        _handler.wait(13260);
        _handler.sponsor(43336);
        _handler.interfere(40366);
        _handler.interfere(71812);
        _handler.wait(15100000000000000000000);
        _handler.sponsor(100000000000000000000);
        _handler.restake(24104);
        _handler.wait(2);
        _handler.interfere(45936);
        _handler.wait(91766154100524041451874120673071352620026301815635739349938408088775432018092);
        _handler.sponsor(945287478037595);
        _handler.wait(100000000000000000000);
        _handler.sponsor(4418070034317317848798911779201903543002822645068275348141432533929002934005);
        _handler.interfere(357352124755705060877407214736621660061990389375080383422416575562660);
        _handler.interfere(3608991711054385078610);
        _handler.sponsor(30964715281224448570826226935559349742008812126);
        _handler.restake(2419200);
        _handler.interfere(6671901);
        _handler.wait(62615336721104697);
        _handler.wait(720000000000000000000);
        _handler.restake(67933924954927276486753);
        _handler.interfere(14314176807);
        _handler.wait(14139956154552779);
        _handler.interfere(3974412028);
        _handler.restake(9468264743658027224246459177605539852447256949465238445515019967973111305);
        _handler.wait(38271079742099161855503423032394);
        _handler.interfere(17702957422259506151418687537818348);
        afterInvariant();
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
