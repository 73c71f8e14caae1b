// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

/// @title Stratified sampling by stake
library Sortition {
    /// @notice Cut the total weight into `count` equal strata and draw one ticket independently from each.
    /// @param total The sum of `weights`; not zero.
    /// @return tickets The number of tickets of each candidate.
    function draw(uint256[] memory weights, uint256 total, uint256 count, bytes32 seed)
        internal
        pure
        returns (uint256[] memory tickets)
    {
        tickets = new uint256[](weights.length);
        uint256 index = 0;
        // Positions are scaled by `count`, so that strata have no rounding error.
        uint256 end = weights[0] * count;
        for (uint256 stratum = 0; stratum < count; ++stratum) {
            uint256 position = stratum * total + uint256(keccak256(abi.encode(seed, stratum))) % total;
            while (position >= end) end += weights[++index] * count;
            ++tickets[index];
        }
    }
}
