// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

// Tests import this file as a whole, which gives them these names too.
import {Bounds} from "../../contracts/base/Bounds.sol";
import {BlockhashBeacon} from "../../contracts/BlockhashBeacon.sol";
import {Committee, Committees, Seat} from "../../contracts/Committees.sol";
import {DrandBeacon} from "../../contracts/DrandBeacon.sol";
import {HydraToken} from "../../contracts/HydraToken.sol";
import {Job, JobEscrow, JobTerms, Kind, Ledger, State} from "../../contracts/JobEscrow.sol";
import {Review, Round, Settlements, Stage} from "../../contracts/Settlements.sol";
import {Role, StakeManager} from "../../contracts/StakeManager.sol";
import {CampaignTerms, Lot, SubmissionRegistry, SubmissionState} from "../../contracts/SubmissionRegistry.sol";
import {Accusation, Launch, Certificate, Docket, Seating, TrainingRegistry, TrainingTerms} from "../../contracts/TrainingRegistry.sol";
import {Ballot, Result, Vote, Voter, Voting} from "../../contracts/Voting.sol";
import {System} from "./System.sol";
import {Vm, vm} from "./Vm.sol";

/// @notice A public deployment, funded accounts, and the steps of the protocol.
abstract contract World {
    string internal constant CID = "bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy";
    bytes32 internal constant SALT = "salt";
    uint256 internal constant START = 1_728_000_000;
    /// @dev A round of drand's evmnet, and when it was published.
    uint64 internal constant DRAND_ROUND = 1_000_000;
    uint256 internal constant DRAND_TIME = 1_730_521_072;
    bytes internal constant DRAND_SIGNATURE = hex"139a803860ff6d842b822b8b37eaeccc4e278dd44440535a976530a1a503e85e"
        hex"11d84b824f18e608a85e627e6b1b08322060cbcf7eca1ea78489252907e8473a";
    uint256 internal constant KEYS = 0xBEEF00;
    uint256 internal constant VALIDATOR_KEYS = 0xA0000;
    uint96 internal constant FUNDS = 500_000 ether;
    uint96 internal constant STAKE = 30_000 ether;
    uint96 internal constant REWARD = 12_000 ether;
    uint96 internal constant OPENING_FEE = 60 ether;
    uint96 internal constant FEE = 720 ether;
    uint96 internal constant PAY = REWARD - FEE;
    uint96 internal constant TRAINER_STAKE = 100 ether;
    uint96 internal constant BOND = TRAINER_STAKE / 4;
    uint96 internal constant INTERIM_FEE = FEE / 24;
    uint96 internal constant SUBMISSION_BOND = 2 ether;
    uint32 internal constant WINDOW = 1 hours;
    uint32 internal constant DURATION = 10 days;

    address internal constant TREASURY = address(0x7EA);
    address internal constant GUARDIAN = address(0xDEAD);
    address internal constant SPONSOR = address(0x5B0);
    address internal constant STRANGER = address(0x57A);
    address internal constant WORKER = address(0x30B);

    /// @dev Otherwise seeds are block hashes, which a test can choose.
    bool internal usesDrand;
    /// @dev Zero, as on a public network, unless a test sets it before `setUp`.
    address internal operator;
    System internal system;
    HydraToken internal token;
    StakeManager internal stakes;
    JobEscrow internal escrow;
    Committees internal committees;
    Voting internal voting;
    Settlements internal settlements;
    SubmissionRegistry internal submissions;
    TrainingRegistry internal training;
    /// @dev Cached, because deriving an address from its key is slow.
    address[72] private _validatorAddresses;
    address[] private _supplied;
    mapping(address => bool) private _isSupplied;

    /// @dev The number of validators, and the terms of the next job.
    uint256 internal validators;
    address[] internal namedTrainers;
    JobTerms internal offer = JobTerms("spec", CID, REWARD, FEE, DURATION, WINDOW);
    CampaignTerms internal campaignTerms = CampaignTerms(1 ether, 1000, 64, SUBMISSION_BOND, 64_000, 0.1 ether, false);
    TrainingTerms internal trainingTerms = TrainingTerms(0.01 ether, TRAINER_STAKE, 100, 1, 64);

    /// @notice Six equal validators, so that every draw gives each three tickets and any four are a quorum.
    function setUp() public virtual {
        deploy(false);
        addValidators(6, STAKE);
        mature();
        for (uint256 i = 0; i < 12; ++i) {
            supply(person(i));
        }
    }

    function deploy(bool packaged) internal {
        vm.warp(START);
        vm.roll(1000);
        system = new System();
        system.setOperator(operator);
        system.deploy(TREASURY, GUARDIAN, packaged, address(token), usesDrand);
        token = HydraToken(system.addressOf("token"));
        stakes = StakeManager(system.addressOf("StakeManager"));
        escrow = JobEscrow(system.addressOf("JobEscrow"));
        committees = Committees(system.addressOf("Committees"));
        voting = Voting(system.addressOf("Voting"));
        settlements = Settlements(system.addressOf("Settlements"));
        submissions = SubmissionRegistry(system.addressOf("SubmissionRegistry"));
        training = TrainingRegistry(system.addressOf("TrainingRegistry"));
        for (uint256 i = 0; i < _validatorAddresses.length; ++i) {
            _validatorAddresses[i] = vm.addr(VALIDATOR_KEYS + i);
        }
        supply(SPONSOR);
        supply(STRANGER);
        supply(WORKER);
    }

    // Accounts

    /// @notice An account with a known key.
    function person(uint256 i) internal pure returns (address) {
        return vm.addr(KEYS + i);
    }

    function validator(uint256 i) internal view returns (address) {
        return i < _validatorAddresses.length ? _validatorAddresses[i] : vm.addr(VALIDATOR_KEYS + i);
    }

    function supply(address who) internal {
        if (!_isSupplied[who]) _supplied.push(who);
        _isSupplied[who] = true;
        by(TREASURY);
        token.transfer(who, FUNDS);
        address[4] memory spenders = [address(stakes), address(escrow), address(submissions), address(settlements)];
        for (uint256 i = 0; i < spenders.length; ++i) {
            by(who);
            token.approve(spenders[i], type(uint256).max);
        }
    }

    function stake(Role role, address who, uint96 amount) internal {
        by(who);
        stakes.stake(role, amount);
    }

    function unstake(Role role, address who, uint96 amount) internal {
        by(who);
        stakes.requestWithdraw(role, amount);
    }

    function addValidators(uint256 count, uint96 amount) internal {
        for (uint256 i = 0; i < count; ++i) {
            supply(validator(validators));
            stake(Role.Validator, validator(validators++), amount);
        }
    }

    function mature() internal {
        skip(stakes.maturitySeconds());
        for (uint256 i = 0; i < _supplied.length; ++i) {
            if (stakes.accountOf(Role.Validator, _supplied[i]).maturesAt != 0) stakes.mature(_supplied[i]);
        }
        skip(1);
    }

    /// @notice An account's tokens, with those that it can collect.
    function balance(address who) internal view returns (uint256) {
        return token.balanceOf(who) + escrow.owed(who);
    }

    /// @notice What the escrow holds beyond credits and burned tokens.
    function unowed() internal view returns (uint256 rest) {
        rest = token.balanceOf(address(escrow)) - escrow.burned();
        for (uint256 i = 0; i < _supplied.length; ++i) {
            rest -= escrow.owed(_supplied[i]);
        }
    }

    /// @notice Active and unbonding stake in both roles.
    function staked(address who) internal view returns (uint256 total) {
        for (uint8 role = 0; role < 2; ++role) {
            StakeManager.Account memory account = stakes.accountOf(Role(role), who);
            total += account.active + account.unbonding;
        }
    }

    function allocated(Role role, address who) internal view returns (uint256) {
        return stakes.accountOf(role, who).allocated;
    }

    function wealth(address who) internal view returns (uint256) {
        return balance(who) + staked(who);
    }

    /// @notice The EIP-712 signature of `person(who)`.
    function signature(uint256 who, string memory name, address target, bytes32 content)
        internal
        view
        returns (bytes memory)
    {
        bytes32 domain = keccak256("EIP712Domain(string name,string version,uint256 chainId,address verifyingContract)");
        domain = keccak256(abi.encode(domain, keccak256(bytes(name)), keccak256("1"), block.chainid, target));
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(KEYS + who, keccak256(abi.encodePacked("\x19\x01", domain, content)));
        return abi.encodePacked(r, s, v);
    }

    // Jobs

    function open(Kind kind, address sponsor) internal returns (uint256) {
        by(sponsor);
        if (kind == Kind.Campaign) return submissions.openCampaign(offer, campaignTerms);
        return training.openTraining(offer, trainingTerms, namedTrainers);
    }

    /// @notice Open a training job whose committee has formed.
    function openTraining() internal returns (uint256) {
        return form(open(Kind.Training, SPONSOR));
    }

    function openCampaign() internal returns (uint256) {
        return form(open(Kind.Campaign, SPONSOR));
    }

    /// @notice Produce the block that answers a seed request of the current block.
    function mine(bytes32 seed) internal {
        vm.roll(block.number + 2);
        vm.setBlockhash(block.number - 1, seed);
    }

    function draw(uint256 id, bytes32 seed) internal {
        advance(id);
        mine(seed);
        advance(id);
    }

    /// @notice Let the first draw time out, and make the last.
    function drawLast(uint256 id) internal {
        draw(id, SALT);
        skip(offer.window);
        draw(id, SALT);
    }

    /// @notice The drawn validators in the range [from, to) accept.
    function accept(uint256 id, uint256 from, uint256 to) internal {
        uint8 number = committees.committee(id).draw;
        for (uint256 i = from; i < to; ++i) {
            if (committees.seat(id, validator(i)).weight == 0) continue;
            by(validator(i));
            committees.accept(id, number);
        }
    }

    function form(uint256 id) internal returns (uint256) {
        draw(id, SALT);
        accept(id, 0, validators);
        skip(1);
        return id;
    }

    function commitmentBy(uint256 id, address who) internal view returns (bytes32) {
        bytes32 content = keccak256(abi.encode(SALT, 1, keccak256(bytes(CID))));
        return keccak256(abi.encode(block.chainid, submissions, id, who, content, SALT));
    }

    function lotOf(bytes32 commitment) internal pure returns (Lot memory) {
        return Lot(commitment, 1, address(0), 0, 0, "");
    }

    function submit(uint256 id, address who) internal returns (uint256) {
        by(who);
        return submissions.commit(id, lotOf(commitmentBy(id, who)), type(uint256).max);
    }

    function show(uint256 submissionId) internal {
        submissions.reveal(submissionId, SALT, 1, CID, SALT);
    }

    function peerKey(address who) internal pure returns (bytes32) {
        return keccak256(abi.encode(who));
    }

    /// @notice Apply for a seat, and get the only one that is taken.
    function join(uint256 id, address who) internal {
        applyFor(id, who);
        giveSeats(id, alone(who).roster);
    }

    function giveSeats(uint256 id, address[] memory trainers) internal {
        training.seat(id, Seating(trainers), signedBy(id, 0, validators, digestOf(id, Seating(trainers))));
    }

    function applyFor(uint256 id, address who) internal {
        stake(Role.Trainer, who, training.terms(id).stake);
        by(who);
        training.bindPeer(peerKey(who), new bytes(64));
        by(who);
        training.join(id);
    }

    /// @notice WORKER joins a training job, and the committee begins the first launch.
    function work(uint256 id) internal returns (uint256) {
        join(id, WORKER);
        Launch memory launch_ = alone(WORKER);
        training.restart(id, launch_, signedBy(id, 0, validators, digestOf(id, launch_)));
        return id;
    }

    function certify(uint256 id, uint32 step) internal {
        training.certify(id, upTo(step), signedBy(id, 0, validators, digestOf(id, upTo(step))));
    }

    function alone(address who) internal pure returns (Launch memory launch_) {
        launch_.roster = new address[](1);
        launch_.roster[0] = who;
    }

    function upTo(uint32 step) internal pure returns (Certificate memory) {
        return Certificate(step, keccak256("record"), keccak256("state"), CID);
    }

    function digestOf(uint256 id, Certificate memory certificate) internal view returns (bytes32) {
        return keccak256(abi.encode(block.chainid, training, id, training.head(id).link, 0, keccak256(abi.encode(certificate))));
    }

    function digestOf(uint256 id, Launch memory launch_) internal view returns (bytes32) {
        return keccak256(abi.encode(block.chainid, training, id, training.head(id).link, 1, keccak256(abi.encode(launch_))));
    }

    function digestOf(uint256 id, Seating memory seating) internal view returns (bytes32) {
        return keccak256(abi.encode(block.chainid, training, id, training.head(id).link, 2, keccak256(abi.encode(seating))));
    }

    /// @notice The signatures of the members in the range [from, to), in ascending order of signer.
    function signedBy(uint256 id, uint256 from, uint256 to, bytes32 digest) internal view returns (bytes memory signatures) {
        uint256[] memory order = new uint256[](to - from);
        uint256 count = 0;
        for (uint256 i = from; i < to; ++i) {
            if (committees.weightOf(id, validator(i)) == 0) continue;
            uint256 place = count++;
            for (; place > 0 && validator(order[place - 1]) > validator(i); --place) {
                order[place] = order[place - 1];
            }
            order[place] = i;
        }
        for (uint256 i = 0; i < count; ++i) {
            signatures = bytes.concat(signatures, signedBy(order[i], digest));
        }
    }

    function signedBy(uint256 i, bytes32 digest) internal pure returns (bytes memory) {
        bytes32 message = keccak256(abi.encodePacked("\x19Ethereum Signed Message:\n32", digest));
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(VALIDATOR_KEYS + i, message);
        return abi.encodePacked(r, s, v);
    }

    /// @notice Accuse, with a bond of newly added trainer stake.
    function accuse(uint256 id, address who) internal {
        stake(Role.Trainer, who, training.bondOf(id));
        by(who);
        training.accuse(id, Role.Trainer, CID);
    }

    function cancel(uint256 id, address who) internal {
        by(who);
        settlements.cancel(id);
    }

    function claim(uint256 id, address who, uint256 total) internal returns (uint256) {
        return escrow.claim(id, who, total, SALT, new bytes32[](0));
    }

    function jobOf(uint256 id) internal view returns (Job memory) {
        return escrow.job(id);
    }

    // Rounds

    function roundOf(uint256 id) internal view returns (Round memory) {
        return settlements.round(id);
    }

    function voteOf(uint256 id) internal view returns (Vote memory) {
        return voting.vote(roundOf(id).voteId);
    }

    function advance(uint256 id) internal {
        settlements.advance(id);
    }

    /// @notice Wait for an active job's next transition, and make it.
    function next(uint256 id) internal {
        Round memory round = roundOf(id);
        if (round.stage == Stage.Voting) reach(voteOf(id).revealEnd);
        else reach(round.stage == Stage.Idle ? jobOf(id).workEnd : round.appealEnd);
        advance(id);
    }

    function openRound(uint256 id, address who) internal {
        uint32 number = roundOf(id).number + 1;
        reach(settlements.nextRoundAt(id));
        by(who);
        settlements.openRound(id, number);
    }

    function appeal(uint256 id, address who) internal {
        uint32 number = roundOf(id).number;
        by(who);
        settlements.appeal(id, number);
    }

    function leaf(uint256 id, address who, uint256 total) internal pure returns (bytes32) {
        return keccak256(bytes.concat(keccak256(abi.encode(id, who, total, SALT))));
    }

    /// @notice A ballot that awards everything to one account.
    function paying(uint256 id, address who, uint96 total) internal pure returns (Ballot memory ballot) {
        (ballot.result.root, ballot.result.total, ballot.result.evidenceCid) = (leaf(id, who, total), total, CID);
    }

    /// @notice Add a penalty. Culprit zero dismisses the accusation.
    function judging(Ballot memory ballot, uint256 number, address culprit) internal pure returns (Ballot memory) {
        uint256[] memory earlier = ballot.result.penalties;
        ballot.result.penalties = new uint256[](earlier.length + 1);
        for (uint256 i = 0; i < earlier.length; ++i) {
            ballot.result.penalties[i] = earlier[i];
        }
        ballot.result.penalties[earlier.length] = number << 160 | uint160(culprit);
        return ballot;
    }

    function faulting(Ballot memory ballot) internal pure returns (Ballot memory) {
        ballot.fault = true;
        return ballot;
    }

    function abstention() internal pure returns (Ballot memory ballot) {}

    /// @notice The voters in the range [from, to) commit as soon as they can.
    function commit(uint256 id, uint256 from, uint256 to, Ballot memory ballot) internal {
        uint256 voteId = roundOf(id).voteId;
        reach(voteOf(id).reportEnd);
        for (uint256 i = from; i < to; ++i) {
            if (voting.weightOf(voteId, validator(i)) == 0) continue;
            bytes32 commitment = voting.commitmentOf(voteId, validator(i), ballot, SALT);
            by(validator(i));
            voting.commit(voteId, commitment);
        }
    }

    function reveal(uint256 id, uint256 from, uint256 to, Ballot memory ballot) internal {
        uint256 voteId = roundOf(id).voteId;
        reach(voteOf(id).commitEnd);
        for (uint256 i = from; i < to; ++i) {
            if (voting.weightOf(voteId, validator(i)) == 0) continue;
            by(validator(i));
            voting.reveal(voteId, ballot, SALT);
        }
    }

    /// @notice The first `count` validators vote, the others are silent, and the vote is tallied.
    function decide(uint256 id, uint256 count, Ballot memory ballot) internal {
        commit(id, 0, count, ballot);
        reveal(id, 0, count, ballot);
        next(id);
    }

    /// @notice As above, but the others vote for `other`.
    function decide(uint256 id, uint256 count, Ballot memory ballot, Ballot memory other) internal {
        commit(id, count, validators, other);
        commit(id, 0, count, ballot);
        reveal(id, count, validators, other);
        reveal(id, 0, count, ballot);
        next(id);
    }

    /// @notice Make a ballot's result final in an interim round of a training job.
    function settle(uint256 id, Ballot memory ballot) internal {
        openRound(id, validator(0));
        decide(id, validators, ballot);
        if (roundOf(id).stage == Stage.Appealable) next(id);
    }

    // Cheat codes, wrapped because each external call site adds to the compile time

    function by(address sender) internal {
        vm.prank(sender);
    }

    function skip(uint256 duration) internal {
        vm.warp(block.timestamp + duration);
    }

    function reach(uint256 time) internal {
        if (time > block.timestamp) vm.warp(time);
    }

    function fails(bytes4 selector) internal {
        vm.expectPartialRevert(selector);
    }

    function fails(bytes4 selector, address sender) internal {
        fails(selector);
        by(sender);
    }

    function outOfRange() internal {
        fails(Bounds.OutOfRange.selector);
    }

    function eq(uint256 left, uint256 right) internal pure {
        vm.assertEq(left, right);
    }
}
