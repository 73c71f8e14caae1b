// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {World} from "./World.sol";
import {vm} from "./Vm.sol";

contract HydraTokenTest is World {
    function test_the_supply_is_minted_once() public view {
        vm.assertEq(token.totalSupply(), system.parameter("supply"));
        vm.assertEq(token.cap(), system.parameter("supply"));
        vm.assertEq(keccak256(bytes(token.symbol())), keccak256("HYDRA"));
        vm.assertEq(token.decimals(), 18);
    }

    function test_burning_reduces_the_supply() public {
        vm.prank(SPONSOR);
        token.burn(1 ether);
        vm.assertEq(token.totalSupply(), system.parameter("supply") - 1 ether);
        vm.assertEq(balance(SPONSOR), FUNDS - 1 ether);
    }
}
