// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Result} from "../Voting.sol";

/// @title The contract that registers the participants of one kind of job
interface IRegistry {
    /// @notice Record that a round of a job has opened. The round judges what was registered before this call.
    function cutOff(uint256 jobId) external;

    /// @notice Apply the penalties of the open round's final result. Must not revert, whatever the result contains.
    /// @param closing Whether the round opened after the end of work.
    function applyResult(uint256 jobId, Result calldata result, bool closing) external;

    /// @notice Whether the closing round must wait after the end of work, because a committed submission may yet be
    /// revealed.
    function awaitsInputs(uint256 jobId) external view returns (bool);

    /// @notice Whether an accusation or anything else that needs a judgment was registered after the latest round
    /// opened.
    function hasLateInputs(uint256 jobId) external view returns (bool);
}
