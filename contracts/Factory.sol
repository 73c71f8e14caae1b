// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Create2} from "@openzeppelin/contracts/utils/Create2.sol";

/// @title Creates contracts at addresses that prove their origin
/// @notice A CREATE2 address (EIP-1014) commits to the creation code and its arguments. Whoever recomputes it knows the
/// contract's code, parameters and initial storage, without trusting the deployer or this factory.
contract Factory {
    /// @notice Create a contract unless it exists, so that nobody can spoil a deployment by running ahead of it.
    function create(bytes memory code) external returns (address created) {
        created = Create2.computeAddress(0, keccak256(code));
        if (created.code.length == 0) created = Create2.deploy(0, 0, code);
    }
}
