// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Pausable} from "@openzeppelin/contracts/utils/Pausable.sol";
import {Controlled} from "./Controlled.sol";

/// @title A contract whose guardian can pause new deposits
/// @notice Votes, appeals, claims and withdrawals are never paused, so the guardian cannot hold funds back.
abstract contract PausableEntry is Controlled, Pausable {
    bytes32 public constant GUARDIAN_ROLE = keccak256("GUARDIAN_ROLE");

    constructor(address admin, address guardian) Controlled(admin) {
        _grantRole(GUARDIAN_ROLE, guardian);
    }

    function pause() external onlyRole(GUARDIAN_ROLE) {
        _pause();
    }

    function unpause() external onlyRole(GUARDIAN_ROLE) {
        _unpause();
    }
}
