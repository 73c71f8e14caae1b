// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Sortition} from "../../contracts/base/Sortition.sol";
import {vm} from "./Vm.sol";

contract SortitionTest {
    using Sortition for Sortition.Tree;

    Sortition.Tree private _tree;

    /// @dev A third of every stratum is the attacker's best case, and gives the binomial odds of docs/protocol.md.
    /// The tolerances are three standard deviations.
    function test_odds_of_blocking_and_capture() public {
        uint256[] memory weights = new uint256[](36);
        for (uint256 i = 0; i < 36; ++i) {
            weights[i] = 1 + i % 2;
        }
        _fill(weights);
        (uint256 sum, uint256 blocked, uint256 captured) = (0, 0, 0);
        for (uint256 seed = 0; seed < 3000; ++seed) {
            (uint256[] memory tickets, uint256 won) = (this.ticketsOf(36, bytes32(seed)), 0);
            for (uint256 i = 0; i < 36; i += 2) {
                won += tickets[i];
            }
            sum += won;
            if (won >= 7) ++blocked;
            if (won >= 12) ++captured;
        }
        vm.assertApproxEqAbs(sum, 18_000, 330);
        vm.assertApproxEqAbs(blocked, 1174, 80);
        vm.assertApproxEqAbs(captured, 12, 10);
    }

    function test_an_account_is_within_two_tickets_of_its_share(uint88[7] memory amounts, bytes32 seed) public {
        (uint256[] memory weights, uint256 total, uint256 sum) = (new uint256[](8), 1, 0);
        weights[7] = 1;
        for (uint256 i = 0; i < 7; ++i) {
            total += weights[i] = amounts[i];
        }
        _fill(weights);
        // Later changes do not affect a draw.
        vm.warp(2);
        _tree.update(1, amounts[0], 7);
        _tree.update(_tree.append(), 0, 2 ** 90);
        uint256[] memory tickets = ticketsOf(8, seed);
        for (uint256 i = 0; i < 8; ++i) {
            vm.assertApproxEqAbs(tickets[i] * total, 18 * weights[i], weights[i] == 0 ? 0 : 2 * total - 1);
            sum += tickets[i];
        }
        vm.assertEq(sum, 18);
    }

    function ticketsOf(uint256 candidates, bytes32 seed) public view returns (uint256[] memory tickets) {
        tickets = new uint256[](candidates);
        uint256[] memory holders = _tree.draw(1, 18, seed);
        for (uint256 i = 0; i < 18; ++i) {
            ++tickets[holders[i] - 1];
        }
    }

    /// @dev Sets each weight twice, so that both appending and updating have to carry the sums.
    function _fill(uint256[] memory weights) private {
        vm.warp(1);
        for (uint256 i = 0; i < weights.length; ++i) {
            _tree.update(_tree.append(), 0, 5);
        }
        for (uint256 i = 0; i < weights.length; ++i) {
            _tree.update(i + 1, 5, uint96(weights[i]));
        }
    }
}
