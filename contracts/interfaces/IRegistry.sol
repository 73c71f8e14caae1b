// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Result} from "../Voting.sol";

/// @title The contract that registers the participants of one kind of job
interface IRegistry {
    /// @notice Apply the penalties of a final result. Must not revert, whatever the result contains.
    /// @param cutoff When the result's round opened.
    function applyResult(uint256 jobId, Result calldata result, uint40 cutoff) external;
}
