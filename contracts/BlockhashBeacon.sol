// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IBeacon} from "./interfaces/IBeacon.sol";

/// @title Seeds from the hash of the next block, for devnets
/// @notice The producer of that block can choose the seed. Other deployments use `DrandBeacon`.
contract BlockhashBeacon is IBeacon {
    /// @inheritdoc IBeacon
    function request() external view returns (uint256 requestId) {
        return block.number + 1;
    }

    /// @inheritdoc IBeacon
    /// @dev The EVM keeps 256 hashes, so an older request gets a later one.
    function seed(uint256 requestId) external view returns (bytes32) {
        if (block.number <= requestId) return 0;
        uint256 latest = block.number - 1;
        return blockhash(latest - (latest - requestId) % 256);
    }
}
