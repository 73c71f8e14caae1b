// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {World} from "./World.sol";
import {vm} from "./Vm.sol";

contract HydraTokenTest is World {
    function test_the_supply_is_minted_once() public view {
        vm.assertEq(token.totalSupply(), abi.decode(system.parameter("supply"), (uint256)));
        vm.assertEq(keccak256(bytes(token.symbol())), keccak256("HYDRA"));
        vm.assertEq(token.decimals(), 18);
    }
}
