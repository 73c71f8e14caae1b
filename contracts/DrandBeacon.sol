// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {BLS} from "@kevincharm/bls-bn254/contracts/BLS.sol";
import {Bounds} from "./base/Bounds.sol";
import {IBeacon} from "./interfaces/IBeacon.sol";

/// @title Seeds from a drand network with the scheme bls-bn254-unchained-on-g1, such as evmnet
/// @notice Provides the random seeds with which committees are drawn. A drand round has exactly one valid signature,
/// which fewer than a threshold of drand's members cannot compute early, and which anyone may relay to this contract.
/// So nobody can choose, foresee or withhold a seed.
contract DrandBeacon is IBeacon {
    bytes private constant DOMAIN = "BLS_SIG_BN254G1_XMD:KECCAK-256_SVDW_RO_NUL_";

    /// @notice The Unix time of drand's first round.
    uint256 public immutable genesis;
    /// @notice The seconds between two rounds of drand.
    uint256 public immutable period;
    /// @notice The most by which a block's timestamp is assumed to trail the true time.
    uint256 public immutable leadSeconds;

    /// @inheritdoc IBeacon
    mapping(uint256 round => bytes32) public seed;
    uint256[4] private _key;

    error InvalidKey();
    error InvalidRound(uint64 round);

    /// @param key The public key as drand serves it, with each coordinate's imaginary part first.
    constructor(uint256[4] memory key, uint40 genesis_, uint32 period_, uint32 leadSeconds_) {
        _key = [key[1], key[0], key[3], key[2]];
        if (!BLS.isValidPublicKey(_key)) revert InvalidKey();
        Bounds.check("drandGenesis", genesis_, 0, block.timestamp);
        Bounds.check("drandPeriod", period_, 1, 1 hours);
        (genesis, period, leadSeconds) = (genesis_, period_, leadSeconds_);
    }

    /// @notice Verify drand's signature of a round, and store the round's seed. Anyone may call this.
    function relay(uint64 round, bytes calldata signature) external {
        if (seed[round] == 0) seed[round] = verify(round, signature);
    }

    /// @inheritdoc IBeacon
    function request() external view returns (uint256 round) {
        return roundAfter(block.timestamp);
    }

    /// @notice The number of the first drand round that is published more than `leadSeconds` after `time`.
    function roundAfter(uint256 time) public view returns (uint256) {
        return (time + leadSeconds - genesis) / period + 2;
    }

    /// @notice The random value of a drand round, which is the hash of its signature. Reverts unless the signature is
    /// that round's.
    function verify(uint64 round, bytes calldata signature) public view returns (bytes32) {
        if (signature.length != 64) revert InvalidRound(round);
        uint256[2] memory point = abi.decode(signature, (uint256[2]));
        if (!BLS.isValidSignature(point)) revert InvalidRound(round);
        bytes memory message = abi.encodePacked(keccak256(abi.encodePacked(round)));
        (bool matches, bool computed) = BLS.verifySingle(point, _key, BLS.hashToPoint(DOMAIN, message));
        if (!matches || !computed) revert InvalidRound(round);
        return sha256(signature);
    }
}
