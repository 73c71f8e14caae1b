// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IBeacon} from "./interfaces/IBeacon.sol";

/// @title Seeds from the hash of the next block
/// @notice The producer of that block can choose the seed. Use a VRF or a randomness beacon where it is not trusted.
contract BlockhashBeacon is IBeacon {
    /// @inheritdoc IBeacon
    function request() external view returns (uint256 requestId) {
        return block.number + 1;
    }

    /// @inheritdoc IBeacon
    /// @dev Available for 256 blocks.
    function seed(uint256 requestId) external view returns (bytes32) {
        return blockhash(requestId);
    }
}
