// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {Checkpoints} from "@openzeppelin/contracts/utils/structs/Checkpoints.sol";
import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {Deposits} from "./base/Deposits.sol";
import {Sortition} from "./base/Sortition.sol";

/// @notice What a stake is for. An account's stakes as a validator and as a trainer are separate.
enum Role {
    Validator,
    Trainer
}

/// @title Stake, its allocation to jobs, and the weights of validators
/// @notice Holds the tokens that validators and trainers put at risk. Stake is allocated to a job, that is, locked for
/// it, and only allocated stake can be slashed. A validator's weight is the part of its stake that counts in committee
/// draws and juries. New stake gains weight after it has matured, and weight lapses unless its lease is renewed.
/// Amounts are in wei and times in seconds. The contract's balance covers all active and unbonding stake.
contract StakeManager is Controlled {
    using Checkpoints for Checkpoints.Trace160;
    using Deposits for IERC20;
    using SafeERC20 for IERC20;
    using Sortition for Sortition.Tree;

    /// @notice One account's stake in one role.
    /// @param allocated The part of `active` that is locked for jobs.
    /// @param maturesAt When a validator's latest deposit can gain weight; zero once it has.
    /// @param number A validator's index in the tree from which committees are drawn.
    /// @param leaseEnd The time from which anyone may call `lapse`, unless the validator renews its lease.
    /// @param warned Whether the lease has run out once, so that `leaseEnd` is the end of the grace period.
    /// @param active The stake that is not being withdrawn.
    /// @param readyAt When the `unbonding` stake can be withdrawn.
    struct Account {
        uint96 active;
        uint96 allocated;
        uint40 maturesAt;
        uint40 readyAt;
        uint96 unbonding;
        uint64 number;
        uint40 leaseEnd;
        bool warned;
    }

    /// @dev The grace period is the lease divided by this.
    uint40 private constant GRACE_DIVISOR = 4;

    IERC20 public immutable token;
    uint96 public immutable minValidatorStake;
    uint40 public immutable maturitySeconds;
    uint40 public immutable unbondSeconds;
    uint40 public immutable leaseSeconds;

    mapping(Role => mapping(address => Account)) private _accounts;
    /// @dev Each validator's matured stake over time.
    mapping(address => Checkpoints.Trace160) private _weights;
    mapping(uint256 number => address) private _validators;
    Sortition.Tree private _tree;

    event Staked(Role indexed role, address indexed operator, uint256 amount);
    event WithdrawRequested(Role indexed role, address indexed operator, uint256 amount, uint40 readyAt);
    event Withdrawn(Role indexed role, address indexed operator, uint256 amount);
    event Allocated(Role indexed role, address indexed operator, uint256 indexed jobId, uint256 amount);
    event Released(Role indexed role, address indexed operator, uint256 indexed jobId, uint256 amount);
    event Slashed(Role indexed role, address indexed operator, uint256 indexed jobId, uint256 amount);
    event WeightChanged(address indexed operator, uint96 weight);
    event LeaseChanged(address indexed operator, uint40 leaseEnd, bool warned);

    error ZeroAmount();
    error BelowMinimumStake(uint256 active, uint256 minimum);
    /// @notice Only stake that is not allocated can be withdrawn or allocated.
    error InsufficientStake(Role role, address operator, uint256 unallocated, uint256 requested);
    error NothingUnbonding(Role role, address operator);
    error StillUnbonding(Role role, address operator, uint40 readyAt);
    error NothingToMature(address operator);
    error NothingToLapse(address operator);

    constructor(
        IERC20 token_,
        uint96 minValidatorStake_,
        uint40 maturitySeconds_,
        uint40 unbondSeconds_,
        uint40 leaseSeconds_,
        address deployer
    ) Controlled(deployer) {
        Bounds.check("minValidatorStake", minValidatorStake_, 1, type(uint96).max);
        Bounds.check("leaseSeconds", leaseSeconds_, GRACE_DIVISOR, type(uint32).max);
        (token, minValidatorStake) = (token_, minValidatorStake_);
        (maturitySeconds, unbondSeconds, leaseSeconds) = (maturitySeconds_, unbondSeconds_, leaseSeconds_);
    }

    /// @notice Deposit tokens as stake. The caller must have approved them to this contract. For a validator, this
    /// restarts the wait of any stake that has not matured.
    function stake(Role role, uint96 amount) external {
        if (amount == 0) revert ZeroAmount();
        // New tokens must not inherit the weight of slashed ones.
        if (role == Role.Validator) limitWeight(msg.sender);
        token.deposit(msg.sender, address(this), amount);
        Account storage account = _accounts[role][msg.sender];
        account.active += amount;
        emit Staked(role, msg.sender, amount);
        if (role == Role.Trainer) return;
        if (account.active < minValidatorStake) revert BelowMinimumStake(account.active, minValidatorStake);
        if (account.number == 0) {
            account.number = uint64(_tree.append());
            _validators[account.number] = msg.sender;
        }
        _setLease(msg.sender, leaseSeconds, false);
        _startMaturing(msg.sender);
    }

    /// @notice Keep the caller's weight as a validator for another `leaseSeconds`. Weight that has lapsed must mature
    /// anew.
    function renew() external {
        Account storage account = _accounts[Role.Validator][msg.sender];
        if (account.active < minValidatorStake) revert BelowMinimumStake(account.active, minValidatorStake);
        _setLease(msg.sender, leaseSeconds, false);
        if (_weights[msg.sender].latest() == 0 && account.maturesAt == 0) _startMaturing(msg.sender);
    }

    /// @notice Warn a validator that has not renewed its lease in time or, after the grace period, remove its weight.
    /// It keeps its stake, its places on committees, and its vote in the rounds that are open. Anyone may call this.
    /// @dev When a chain resumes after a long halt, every lease has ended. Without the warning, the first validator to
    /// act could lapse all others.
    function lapse(address operator) external {
        Account storage account = _accounts[Role.Validator][operator];
        if (_weights[operator].latest() == 0 || block.timestamp < account.leaseEnd) revert NothingToLapse(operator);
        if (!account.warned) return _setLease(operator, leaseSeconds / GRACE_DIVISOR, true);
        // Otherwise a stranger could bring the weight back with `mature`.
        delete account.maturesAt;
        _setWeight(operator, 0);
    }

    /// @notice Make all of a validator's stake count in committee draws and juries, once it is old enough. Anyone may
    /// call this.
    function mature(address operator) public {
        Account storage account = _accounts[Role.Validator][operator];
        if (account.maturesAt == 0 || block.timestamp < account.maturesAt) revert NothingToMature(operator);
        account.maturesAt = 0;
        _setWeight(operator, account.active);
        Bounds.check("total weight", _tree.totalAt(uint40(block.timestamp)), 0, type(uint96).max);
    }

    /// @notice Lower a validator's weight to its stake, if that has shrunk, as after slashing. Anyone may call this.
    /// @dev Slashing does not do this itself, so that the gas of ending a job never depends on the number of
    /// validators.
    function limitWeight(address operator) public {
        uint96 active = _accounts[Role.Validator][operator].active;
        if (active < _weights[operator].latest()) _setWeight(operator, active);
    }

    /// @notice Start the wait after which stake that no job has locked can be withdrawn. This restarts the wait of
    /// stake that is already unbonding.
    function requestWithdraw(Role role, uint96 amount) external {
        if (amount == 0) revert ZeroAmount();
        Account storage account = _withUnallocated(role, msg.sender, amount);
        account.active -= amount;
        account.unbonding += amount;
        account.readyAt = uint40(block.timestamp) + unbondSeconds;
        emit WithdrawRequested(role, msg.sender, amount, account.readyAt);
        if (role == Role.Validator) limitWeight(msg.sender);
    }

    /// @notice Transfer to the caller all its stake whose wait after `requestWithdraw` is over.
    function withdraw(Role role) external returns (uint256 amount) {
        Account storage account = _accounts[role][msg.sender];
        amount = account.unbonding;
        if (amount == 0) revert NothingUnbonding(role, msg.sender);
        if (block.timestamp < account.readyAt) revert StillUnbonding(role, msg.sender, account.readyAt);
        account.unbonding = 0;
        emit Withdrawn(role, msg.sender, amount);
        token.safeTransfer(msg.sender, amount);
    }

    /// @notice Lock a part of an account's stake for a job. The caller records the amount, and releases or slashes no
    /// more than that.
    function allocate(Role role, address operator, uint256 jobId, uint96 amount) external onlyController {
        _withUnallocated(role, operator, amount).allocated += amount;
        emit Allocated(role, operator, jobId, amount);
    }

    /// @notice Unlock stake that `allocate` has locked for a job.
    function release(Role role, address operator, uint256 jobId, uint96 amount) external onlyController {
        _accounts[role][operator].allocated -= amount;
        emit Released(role, operator, jobId, amount);
    }

    /// @notice Confiscate stake that is locked for a job, and transfer it to `recipient`.
    function slash(Role role, address operator, uint256 jobId, uint96 amount, address recipient)
        external
        onlyController
    {
        Account storage account = _accounts[role][operator];
        account.allocated -= amount;
        account.active -= amount;
        emit Slashed(role, operator, jobId, amount);
        token.safeTransfer(recipient, amount);
    }

    /// @notice An account's stake in a role, including the part that jobs have locked, and without what is being
    /// withdrawn.
    function stakeOf(Role role, address operator) external view returns (uint256) {
        return _accounts[role][operator].active;
    }

    /// @notice The full state of an account's stake in a role.
    function accountOf(Role role, address operator) external view returns (Account memory) {
        return _accounts[role][operator];
    }

    /// @notice A validator's weight in committee draws and juries at `time`: its matured stake, or zero if that was
    /// below the minimum.
    function weightAt(address operator, uint40 time) external view returns (uint96) {
        return uint96(_weights[operator].upperLookupRecent(time));
    }

    /// @notice The sum of all validators' weights at `time`.
    function totalWeightAt(uint40 time) external view returns (uint96) {
        return uint96(_tree.totalAt(time));
    }

    /// @notice Draw `count` tickets for a committee at random, in proportion to the validators' weights at `time`.
    /// Their total must not be zero.
    /// @return holders The validator of each ticket.
    function draw(uint40 time, uint256 count, bytes32 seed) external view returns (address[] memory holders) {
        uint256[] memory numbers = _tree.draw(time, count, seed);
        holders = new address[](count);
        for (uint256 i = 0; i < count; ++i) {
            holders[i] = _validators[numbers[i]];
        }
    }

    function _startMaturing(address operator) private {
        _accounts[Role.Validator][operator].maturesAt = uint40(block.timestamp) + maturitySeconds;
        if (maturitySeconds == 0) mature(operator);
    }

    function _setLease(address operator, uint40 duration, bool warned) private {
        Account storage account = _accounts[Role.Validator][operator];
        (account.leaseEnd, account.warned) = (uint40(block.timestamp) + duration, warned);
        emit LeaseChanged(operator, account.leaseEnd, warned);
    }

    function _setWeight(address operator, uint96 matured) private {
        uint96 weight = matured < minValidatorStake ? 0 : matured;
        (uint160 previous,) = _weights[operator].push(uint96(block.timestamp), weight);
        _tree.update(_accounts[Role.Validator][operator].number, uint96(previous), weight);
        emit WeightChanged(operator, weight);
    }

    function _withUnallocated(Role role, address operator, uint96 amount) private view returns (Account storage account) {
        account = _accounts[role][operator];
        uint96 unallocated = account.active - account.allocated;
        if (amount > unallocated) revert InsufficientStake(role, operator, unallocated, amount);
    }
}
