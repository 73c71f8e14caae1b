// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Checkpoints} from "@openzeppelin/contracts/utils/structs/Checkpoints.sol";

/// @title Random draws of validators in proportion to their weights at any past time
/// @notice The weights form a Fenwick tree (Fenwick, 1994) whose nodes keep their history, so an update and the draw of
/// one ticket take time logarithmic in the number of candidates. Candidates count from one.
library Sortition {
    using Checkpoints for Checkpoints.Trace160;

    /// @param sums Node `i` holds the weight of the `_span(i)` candidates up to `i`.
    struct Tree {
        Checkpoints.Trace160 size;
        Checkpoints.Trace160 total;
        mapping(uint256 node => Checkpoints.Trace160) sums;
    }

    /// @notice Add a candidate with a weight of zero, and return its number.
    function append(Tree storage tree) internal returns (uint160 candidate) {
        candidate = tree.size.latest() + 1;
        uint160 sum = 0;
        for (uint256 distance = 1; distance < _span(candidate); distance *= 2) {
            sum += tree.sums[candidate - distance].latest();
        }
        _record(tree.sums[candidate], sum);
        _record(tree.size, candidate);
    }

    /// @notice Change a candidate's weight from `previous` to `weight`.
    function update(Tree storage tree, uint256 candidate, uint96 previous, uint96 weight) internal {
        uint256 size = tree.size.latest();
        for (uint256 node = candidate; node <= size; node += _span(node)) {
            _record(tree.sums[node], tree.sums[node].latest() - previous + weight);
        }
        _record(tree.total, tree.total.latest() - previous + weight);
    }

    /// @notice The sum of all candidates' weights at `time`.
    function totalAt(Tree storage tree, uint40 time) internal view returns (uint256) {
        return tree.total.upperLookupRecent(time);
    }

    /// @notice Draw `count` tickets by stratified sampling: cut the total weight at `time`, which must not be zero,
    /// into `count` equal parts, and draw one ticket from each. A candidate's number of tickets thus varies little.
    /// @return holders The candidate of each ticket, in ascending order.
    function draw(Tree storage tree, uint40 time, uint256 count, bytes32 seed)
        internal
        view
        returns (uint256[] memory holders)
    {
        holders = new uint256[](count);
        uint256 size = tree.size.upperLookupRecent(time);
        uint256 total = totalAt(tree, time);
        for (uint256 stratum = 0; stratum < count; ++stratum) {
            // The division comes last, so that strata have no rounding error.
            uint256 position = (stratum * total + uint256(keccak256(abi.encode(seed, stratum))) % total) / count;
            holders[stratum] = _find(tree, time, size, position);
        }
    }

    /// @dev The first candidate whose cumulative weight exceeds `position`.
    function _find(Tree storage tree, uint40 time, uint256 size, uint256 position) private view returns (uint256) {
        uint256 passed = 0;
        for (uint256 stride = 2 ** Math.log2(size); stride > 0; stride /= 2) {
            if (passed + stride >= size) continue;
            uint256 sum = tree.sums[passed + stride].upperLookupRecent(time);
            if (sum > position) continue;
            passed += stride;
            position -= sum;
        }
        return passed + 1;
    }

    /// @dev The lowest set bit.
    function _span(uint256 node) private pure returns (uint256) {
        return node & ~(node - 1);
    }

    function _record(Checkpoints.Trace160 storage history, uint160 value) private {
        history.push(uint96(block.timestamp), value);
    }
}
