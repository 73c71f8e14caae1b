// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Checkpoints} from "@openzeppelin/contracts/utils/structs/Checkpoints.sol";
import {Bounds} from "./base/Bounds.sol";
import {PausableEntry} from "./base/PausableEntry.sol";

enum Role {
    Validator,
    Trainer
}

/// @title Stake, its allocation to jobs, and the validator set
/// @notice Amounts are in wei and times in seconds. The balance covers all active and thawing stake.
contract StakeManager is PausableEntry {
    using Checkpoints for Checkpoints.Trace160;
    using SafeERC20 for IERC20;

    /// @dev `allocated` is part of `active`. `seat` counts from one; zero is outside the validator set.
    struct Account {
        uint96 active;
        uint96 allocated;
        uint8 seat;
        uint40 readyAt;
        uint96 thawing;
    }

    uint256 public constant MAX_VALIDATORS = 64;
    uint160 private constant SEATED = 1 << 96;

    IERC20 public immutable token;
    uint96 public immutable minValidatorStake;
    uint40 public immutable maturitySeconds;
    uint40 public immutable thawSeconds;

    mapping(Role => mapping(address => Account)) private _accounts;
    /// @dev Each validator's active stake over time, with the flag SEATED.
    mapping(address => Checkpoints.Trace160) private _history;
    /// @dev Each seat's occupant over time. Seats are never reordered, because that would change a pending draw.
    Checkpoints.Trace160[] private _seats;

    event Staked(Role indexed role, address indexed operator, uint256 amount);
    event WithdrawRequested(Role indexed role, address indexed operator, uint256 amount, uint40 readyAt);
    event Withdrawn(Role indexed role, address indexed operator, uint256 amount);
    event Allocated(Role indexed role, address indexed operator, uint256 indexed jobId, uint256 amount);
    event Released(Role indexed role, address indexed operator, uint256 indexed jobId, uint256 amount);
    event Slashed(Role indexed role, address indexed operator, uint256 indexed jobId, uint256 amount);
    event SeatChanged(address indexed operator, bool seated);

    error ZeroAmount();
    error BelowMinimumStake(uint256 active, uint256 minimum);
    /// @notice Only stake that is not allocated can be withdrawn or allocated.
    error InsufficientStake(Role role, address operator, uint256 unallocated, uint256 requested);
    error NothingThawing(Role role, address operator);
    error StillThawing(Role role, address operator, uint40 readyAt);
    error AlreadySeated(address operator);
    /// @notice Eviction needs more matured stake than the smallest member has.
    error ValidatorSetFull(uint256 matured, uint256 smallest);

    constructor(
        IERC20 token_,
        uint96 minValidatorStake_,
        uint40 maturitySeconds_,
        uint40 thawSeconds_,
        address admin,
        address guardian
    ) PausableEntry(admin, guardian) {
        Bounds.check("minValidatorStake", minValidatorStake_, 1, type(uint96).max);
        // Otherwise tokens could be borrowed for the two instants at which maturity is measured.
        Bounds.check("maturitySeconds", maturitySeconds_, 0, thawSeconds_);
        (token, minValidatorStake) = (token_, minValidatorStake_);
        (maturitySeconds, thawSeconds) = (maturitySeconds_, thawSeconds_);
    }

    /// @notice Add stake; needs an allowance. A validator takes a seat if one is free.
    function stake(Role role, uint96 amount) external whenNotPaused {
        if (amount == 0) revert ZeroAmount();
        token.safeTransferFrom(msg.sender, address(this), amount);
        Account storage account = _accounts[role][msg.sender];
        account.active += amount;
        emit Staked(role, msg.sender, amount);
        if (role == Role.Trainer) return;
        _requireMinimum(account.active);
        if (account.seat == 0) {
            uint256 index = _freeSeat();
            if (index < MAX_VALIDATORS) _seat(index, msg.sender);
        }
        _checkpoint(msg.sender);
    }

    /// @notice Enter the validator set, evicting its smallest member if it is full.
    /// @dev Compares matured stake, so that stake added just in time evicts nobody.
    function takeSeat() external {
        Account storage account = _accounts[Role.Validator][msg.sender];
        if (account.seat != 0) revert AlreadySeated(msg.sender);
        _requireMinimum(account.active);
        uint256 index = _freeSeat();
        if (index == MAX_VALIDATORS) {
            (address[] memory members, uint256[] memory weights,) = validatorsAt(uint40(block.timestamp));
            index = 0;
            for (uint256 i = 1; i < members.length; ++i) {
                if (weights[i] < weights[index]) index = i;
            }
            uint256 matured = _matured(msg.sender, account.active, uint40(block.timestamp));
            if (matured <= weights[index]) revert ValidatorSetFull(matured, weights[index]);
            _unseat(members[index]);
            _checkpoint(members[index]);
        }
        _seat(index, msg.sender);
        _checkpoint(msg.sender);
    }

    /// @notice Start thawing unallocated stake. This restarts the delay of stake that is already thawing.
    function requestWithdraw(Role role, uint96 amount) external {
        if (amount == 0) revert ZeroAmount();
        Account storage account = _withUnallocated(role, msg.sender, amount);
        account.active -= amount;
        account.thawing += amount;
        account.readyAt = uint40(block.timestamp) + thawSeconds;
        emit WithdrawRequested(role, msg.sender, amount, account.readyAt);
        if (role == Role.Trainer) return;
        if (account.active != 0) _requireMinimum(account.active);
        _checkpoint(msg.sender);
    }

    /// @notice Withdraw all thawed stake.
    function withdraw(Role role) external returns (uint256 amount) {
        Account storage account = _accounts[role][msg.sender];
        amount = account.thawing;
        if (amount == 0) revert NothingThawing(role, msg.sender);
        if (block.timestamp < account.readyAt) revert StillThawing(role, msg.sender, account.readyAt);
        account.thawing = 0;
        emit Withdrawn(role, msg.sender, amount);
        token.safeTransfer(msg.sender, amount);
    }

    /// @notice Allocate stake to a job. The caller records the amount, and releases or slashes no more than that.
    function allocate(Role role, address operator, uint256 jobId, uint96 amount) external onlyRole(CONTROLLER_ROLE) {
        _withUnallocated(role, operator, amount).allocated += amount;
        emit Allocated(role, operator, jobId, amount);
    }

    function release(Role role, address operator, uint256 jobId, uint96 amount) external onlyRole(CONTROLLER_ROLE) {
        _accounts[role][operator].allocated -= amount;
        emit Released(role, operator, jobId, amount);
    }

    /// @notice Take allocated stake and transfer it to `recipient`.
    function slash(Role role, address operator, uint256 jobId, uint96 amount, address recipient)
        external
        onlyRole(CONTROLLER_ROLE)
    {
        Account storage account = _accounts[role][operator];
        account.allocated -= amount;
        account.active -= amount;
        emit Slashed(role, operator, jobId, amount);
        if (role == Role.Validator) _checkpoint(operator);
        token.safeTransfer(recipient, amount);
    }

    /// @notice Active stake, including the allocated part.
    function stakeOf(Role role, address operator) external view returns (uint256) {
        return _accounts[role][operator].active;
    }

    function accountOf(Role role, address operator) external view returns (Account memory) {
        return _accounts[role][operator];
    }

    /// @notice A validator's matured stake at `time`, or zero if it had no seat.
    function weightAt(address operator, uint40 time) public view returns (uint96) {
        uint160 entry = _history[operator].upperLookupRecent(time);
        return entry < SEATED ? 0 : _matured(operator, uint96(entry), time);
    }

    /// @notice The occupant and weight of each seat at `time`; both are zero for an empty seat.
    function validatorsAt(uint40 time)
        public
        view
        returns (address[] memory members, uint256[] memory weights, uint256 total)
    {
        members = new address[](_seats.length);
        weights = new uint256[](members.length);
        for (uint256 i = 0; i < members.length; ++i) {
            members[i] = address(_seats[i].upperLookupRecent(time));
            weights[i] = weightAt(members[i], time);
            total += weights[i];
        }
    }

    function _matured(address operator, uint96 active, uint40 time) private view returns (uint96) {
        if (time < maturitySeconds) return 0;
        return uint96(Math.min(active, uint96(_history[operator].upperLookupRecent(time - maturitySeconds))));
    }

    function _checkpoint(address operator) private {
        Account storage account = _accounts[Role.Validator][operator];
        if (account.active == 0 && account.seat != 0) _unseat(operator);
        _history[operator].push(uint96(block.timestamp), account.active + (account.seat == 0 ? 0 : SEATED));
    }

    /// @return index MAX_VALIDATORS if the set is full.
    function _freeSeat() private view returns (uint256 index) {
        while (index < _seats.length && _seats[index].latest() != 0) ++index;
    }

    function _seat(uint256 index, address operator) private {
        if (index == _seats.length) _seats.push();
        _seats[index].push(uint96(block.timestamp), uint160(operator));
        _accounts[Role.Validator][operator].seat = uint8(index + 1);
        emit SeatChanged(operator, true);
    }

    function _unseat(address operator) private {
        Account storage account = _accounts[Role.Validator][operator];
        _seats[account.seat - 1].push(uint96(block.timestamp), 0);
        account.seat = 0;
        emit SeatChanged(operator, false);
    }

    function _requireMinimum(uint96 active) private view {
        if (active < minValidatorStake) revert BelowMinimumStake(active, minValidatorStake);
    }

    function _withUnallocated(Role role, address operator, uint96 amount) private view returns (Account storage account) {
        account = _accounts[role][operator];
        uint96 unallocated = account.active - account.allocated;
        if (amount > unallocated) revert InsufficientStake(role, operator, unallocated, amount);
    }
}
