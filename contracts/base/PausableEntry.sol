// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Controlled} from "./Controlled.sol";

/// @title A contract whose guardian can pause new jobs, for at most one week in four
/// @notice Stakes, votes, appeals, claims and withdrawals are never paused, so the guardian cannot hold funds back.
abstract contract PausableEntry is Controlled {
    uint40 public constant PAUSE_SECONDS = 7 days;
    uint40 public constant PAUSE_INTERVAL = 28 days;

    address public immutable guardian;
    uint40 public pausedUntil;
    uint40 public nextPauseAt;

    event PauseChanged(uint40 until);

    error Paused(uint40 until);
    error PausedRecently(uint40 nextPauseAt);

    modifier whenNotPaused() {
        if (block.timestamp < pausedUntil) revert Paused(pausedUntil);
        _;
    }

    constructor(address deployer, address guardian_) Controlled(deployer) {
        guardian = guardian_;
    }

    /// @notice Stop new jobs from being opened for `PAUSE_SECONDS`. Only the guardian may do this, once in
    /// `PAUSE_INTERVAL`.
    function pause() external {
        _pauseUntil(uint40(block.timestamp) + PAUSE_SECONDS);
        if (block.timestamp < nextPauseAt) revert PausedRecently(nextPauseAt);
        nextPauseAt = uint40(block.timestamp) + PAUSE_INTERVAL;
    }

    /// @notice End a pause early. Only the guardian may do this.
    function unpause() external {
        _pauseUntil(uint40(block.timestamp));
    }

    function _pauseUntil(uint40 time) private {
        if (msg.sender != guardian) revert Unauthorized(msg.sender);
        pausedUntil = time;
        emit PauseChanged(time);
    }
}
