// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

/// @notice A coalition with 32.7% of the validator stake that can also choose the seed.
/// @dev It consists of EVE and the first CORRUPT validators. Six of them each straddle the boundary of two strata,
/// which is what it takes to win a quorum of tickets. The other two start without stake.
abstract contract Coalition is World {
    address internal constant EVE = STRANGER;
    /// @dev An honest party that appeals false results.
    address internal constant WATCHER = address(0x3A7);
    uint256 internal constant CORRUPT = 8;
    uint256 internal constant ALL = 15;
    uint96 internal constant CORRUPT_STAKE = 58_800 ether;
    uint256 internal constant HONEST_STAKE = 121_200 ether;

    function setUp() public virtual override {
        deploy(false);
        supply(WATCHER);
        for (; validators < ALL; ++validators) {
            supply(validator(validators));
        }
        for (uint256 i = 0; i < 6; ++i) {
            stake(Role.Validator, validator(CORRUPT + i), i == 0 ? 15_100 ether : 20_200 ether);
            stake(Role.Validator, validator(i), CORRUPT_STAKE / 6);
        }
        stake(Role.Validator, validator(ALL - 1), 5100 ether);
        mature();
    }

    /// @notice Find a seed that gives the coalition exactly this many tickets, at the initial stakes.
    /// @dev In assembly, because it tries about 4,096 seeds.
    function grind(uint256 id, uint256 tickets) internal pure returns (bytes32 seed) {
        uint256 total = CORRUPT_STAKE + HONEST_STAKE;
        assembly {
            for { let matched := 0 } lt(matched, 12) {} {
                seed := add(seed, 1)
                mstore(0, seed)
                mstore(32, id)
                mstore(0, keccak256(0, 64))
                // The coalition holds the last 49% of strata 1, 4, ... and the first 49% of strata 2, 5, ...
                for { matched := 0 } lt(matched, 12) { matched := add(matched, 1) } {
                    mstore(32, add(div(mul(matched, 3), 2), 1))
                    let percent := div(mul(mod(keccak256(0, 64), total), 100), total)
                    if mod(matched, 2) { percent := sub(99, percent) }
                    if xor(gt(percent, 50), lt(matched, tickets)) { break }
                }
            }
        }
    }

    function coalitionWealth() internal view returns (int256 total) {
        for (uint256 i = 0; i <= CORRUPT; ++i) {
            total += int256(wealth(i == CORRUPT ? EVE : validator(i)));
        }
    }

    function honestStake() internal view returns (uint256 total) {
        for (uint256 i = CORRUPT; i < ALL; ++i) {
            total += stakes.stakeOf(Role.Validator, validator(i));
        }
    }

    /// @notice A ballot that pays EVE everything and convicts WORKER on the first accusation.
    function theft(uint256 id) internal view returns (Ballot memory ballot) {
        Job memory job = jobOf(id);
        ballot = judging(paying(id, EVE, job.reward - job.validatorFee), 0, WORKER);
        (ballot.result.last, ballot.fault) = (true, true);
    }

    /// @notice Add the true verdicts on the open round's accusations: EVE's are false, and all others convict her.
    function withVerdicts(uint256 id, Ballot memory ballot) internal view returns (Ballot memory) {
        Docket memory docket = training.docket(id);
        for (uint32 number = docket.judged; number < docket.heard; ++number) {
            judging(ballot, number, training.accusation(id, number).accuser == EVE ? address(0) : EVE);
        }
        return ballot;
    }

    /// @notice Send a transaction that is allowed to revert.
    function attempt(address sender, address target, bytes memory data) internal returns (bool success) {
        by(sender);
        (success,) = target.call(data);
    }
}
