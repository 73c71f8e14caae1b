// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

/// @title A source of random seeds that nobody can foresee, with which committees are drawn
interface IBeacon {
    /// @notice Return the ID of a future seed that nobody can know yet.
    function request() external view returns (uint256 requestId);

    /// @notice The seed with an ID from `request`, or zero while it is unavailable.
    function seed(uint256 requestId) external view returns (bytes32);
}
