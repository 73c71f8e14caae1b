// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Result} from "../Voting.sol";

/// @title The contract that registers the participants of one kind of job
interface IRegistry {
    /// @notice Note that a round has opened. It judges what was registered before this call.
    function cutOff(uint256 jobId) external;

    /// @notice Apply the penalties of the open round's final result. Must not revert, whatever the result contains.
    /// @param closing Whether the round opened after the end of work.
    function applyResult(uint256 jobId, Result calldata result, bool closing) external;

    /// @notice Whether a round must wait after the end of work, because what was registered in time may yet be completed.
    function awaitsInputs(uint256 jobId) external view returns (bool);

    /// @notice Whether anything that needs a judgment was registered after the latest round opened.
    function hasLateInputs(uint256 jobId) external view returns (bool);
}
