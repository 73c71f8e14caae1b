// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

/// @title The source of seeds for sortition
interface IBeacon {
    /// @notice Request a seed that nobody can know yet.
    function request() external view returns (uint256 requestId);

    /// @notice The requested seed, or zero while it is unavailable.
    function seed(uint256 requestId) external view returns (bytes32);
}
