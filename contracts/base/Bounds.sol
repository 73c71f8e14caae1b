// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

/// @title Range checks of arguments
library Bounds {
    uint256 private constant MAX_CID_BYTES = 96;

    error OutOfRange(string name, uint256 value, uint256 min, uint256 max);

    /// @notice Revert with OutOfRange, which gives the argument's `name`, unless `value` lies from `min` to `max`.
    function check(string memory name, uint256 value, uint256 min, uint256 max) internal pure {
        if (value < min || value > max) revert OutOfRange(name, value, min, max);
    }

    /// @notice Check the length of a CID. The contracts never parse one.
    function checkCid(string calldata cid) internal pure {
        check("CID length", bytes(cid).length, 1, MAX_CID_BYTES);
    }
}
