// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {View} from "../../contracts/ViewArbiter.sol";
import "./World.sol";

/// @dev Sets of trainers are bit masks. A to F have joined, in ascending order of address, and A, B and C are anchored.
contract ViewArbiterTest is World {
    uint256 private constant A = 1;
    uint256 private constant B = 2;
    uint256 private constant C = 4;
    uint256 private constant D = 8;
    uint256 private constant E = 16;
    uint256 private constant F = 32;
    uint256 private constant ALL = 63;

    uint256[6] private _keys;
    uint256 private _job;
    uint256 private _recorded;
    /// @dev The error with which the next helper's call must revert.
    bytes4 private _error;

    function setUp() public override {
        super.setUp();
        trainingTerms.minTrainers = 2;
        _job = openTraining();
        for (uint256 i = 0; i < 6; ++i) {
            uint256 rank = 0;
            for (uint256 j = 0; j < 6; ++j) {
                if (person(j) < person(i)) ++rank;
            }
            _keys[rank] = i;
            join(_job, person(i));
        }
        vm.assertFalse(jobOf(_job).hasWork);
        _anchor(A | B | C, ALL);
    }

    function test_anchoringBeginsWorkOnce() public {
        vm.assertTrue(jobOf(_job).hasWork);
        _isView(0, 0, A | B | C);
        _error = ViewArbiter.AlreadyAnchored.selector;
        _anchor(D | E, ALL);
    }

    function test_anchorNeedsEnoughDistinctTrainersThatAllSign() public {
        _rollBack(0);
        _error = Bounds.OutOfRange.selector;
        _anchor(D, ALL);
        _error = ViewArbiter.BadSignature.selector;
        _anchor(D | E, D);
        address[] memory members = _members(D | E);
        fails(ViewArbiter.WrongSignatureCount.selector);
        arbiter.anchorView(_job, members, new bytes[](1));
        members[1] = members[0];
        fails(ViewArbiter.UnsortedMembers.selector);
        arbiter.anchorView(_job, members, new bytes[](2));
        members[0] = STRANGER;
        fails(TrainingRegistry.NotTrainer.selector);
        arbiter.anchorView(_job, members, new bytes[](2));
    }

    function test_viewsNeedAMajorityAndIncreasingNumbers() public {
        _error = ViewArbiter.NoMajority.selector;
        _record(7, ALL, A);
        _record(7, ALL, A | B);
        _isView(0, 7, ALL);
        _error = Bounds.OutOfRange.selector;
        _record(7, A, ALL);
        _error = Bounds.OutOfRange.selector;
        _record(type(uint64).max, A, ALL);
        (_recorded, _error) = (A, ViewArbiter.WrongMembers.selector);
        _record(8, A, ALL);
    }

    function test_idleJoinersNeitherTakeOverNorVoteNorObject() public {
        _record(1, A | D | E | F, ALL);
        _error = ViewArbiter.InsufficientWeight.selector;
        _propose(D, D | E | F, ALL);
        _error = ViewArbiter.NoMajority.selector;
        _record(2, D | E | F, D | E | F);
        _propose(A, A, A);
        _error = ViewArbiter.NoMajority.selector;
        _object(false, D | E | F);
    }

    function test_verifiedWorkOutweighsAnchoredHeads() public {
        _record(1, ALL, ALL);
        _earn(D);
        _propose(A, A | B | C, ALL);
        uint256 supplyBefore = token.totalSupply();
        _object(false, D);
        eq(token.totalSupply(), supplyBefore - arbiter.bond());
        eq(wealth(_who(A)), FUNDS - arbiter.bond());
    }

    function test_claimingFirstNeitherRecordsAViewNorBurnsABond() public {
        Ballot memory ballot = paying(_job, _who(A), 1 ether);
        ballot.result.total = 3 ether;
        settle(_job, ballot);
        claim(_job, _who(A), 1 ether);
        _error = ViewArbiter.UnclaimedRewards.selector;
        _record(1, A, A);
        _propose(B, B, B);
        _object(false, A);
        eq(wealth(_who(B)), FUNDS);
    }

    function test_departedAndBannedTrainersHaveNoWeight() public {
        by(_who(A));
        training.leave(_job);
        settle(_job, accusing(paying(_job, WORKER, 0), _who(B)));
        eq(arbiter.weightOf(_job, _members(ALL)), 1);
        _error = TrainingRegistry.NotTrainer.selector;
        _propose(C, B | C, ALL);
        _record(1, C | D, C);
    }

    function test_takeoverWaitsAndThenCannotBeCanceled() public {
        _propose(A, A, A);
        skip(arbiter.takeoverSeconds() - 1);
        _isView(0, 0, A | B | C);
        fails(ViewArbiter.TakeoverPending.selector);
        arbiter.completeTakeover(_job);
        skip(1);
        _isView(1, 1, A);
        _error = ViewArbiter.NoTakeover.selector;
        _object(false, ALL);
        _refunds(A);
        _isView(1, 1, A);
        fails(ViewArbiter.NoTakeover.selector);
        arbiter.completeTakeover(_job);
    }

    function test_takeoverNamesOnlyRecordedMembers() public {
        (address[] memory current, uint16[] memory indices) = (_members(_recorded), new uint16[](1));
        indices[0] = uint16(current.length);
        outOfRange();
        arbiter.proposeTakeover(_job, current, indices, new bytes[](1));
    }

    function test_takeoverNeedsAllItsMembersAndOneOfThemAsSender() public {
        _error = ViewArbiter.BadSignature.selector;
        _propose(A, A | B, A);
        _error = ViewArbiter.ProposerNotMember.selector;
        _propose(C, A | B, ALL);
    }

    function test_onlyMoreWeightReplacesATakeover() public {
        _propose(A, A, ALL);
        _error = ViewArbiter.InsufficientWeight.selector;
        _propose(B, B, ALL);
        _propose(B, B | C, ALL);
        eq(wealth(_who(A)), FUNDS);
        eq(balance(address(arbiter)), arbiter.bond());
    }

    function test_halfIsNoMajority() public {
        _record(1, A | B, ALL);
        _propose(A, A, A);
        _error = ViewArbiter.NoMajority.selector;
        _object(false, B);
    }

    function test_viewsAndPardonsBurnNoBondAndOldObjectionsExpire() public {
        _propose(A, A, A);
        _error = ViewArbiter.TakeoverPending.selector;
        _record(1, B | C, ALL);
        (address[] memory current, bytes[] memory old) = (_members(_recorded), _objections(false, ALL));
        _object(true, B | C);
        eq(wealth(_who(A)), FUNDS);
        _propose(A, A, A);
        fails(ViewArbiter.BadSignature.selector);
        arbiter.cancelTakeover(_job, false, current, old);
    }

    function test_bondReturnsAtTheEndOfWork() public {
        reach(jobOf(_job).workEnd - 1);
        _propose(A, A, A);
        skip(1);
        _error = TrainingRegistry.NotRunning.selector;
        _object(false, ALL);
        _refunds(A);
    }

    function test_bondReturnsAfterTheLastResult() public {
        _propose(A, A, A);
        Ballot memory ballot = paying(_job, WORKER, 0);
        ballot.result.last = true;
        settle(_job, ballot);
        _refunds(A);
        _isView(0, 0, A | B | C);
    }

    function test_rollbackVoidsTheViewAndRefundsTheBond() public {
        _propose(A, A, A);
        _rollBack(0);
        _error = ViewArbiter.WrongMembers.selector;
        _propose(B, B | C, ALL);
        _rollBack(0);
        _anchor(D | E, ALL);
        _isView(2, 0, D | E);
        eq(wealth(_who(A)), FUNDS);
        eq(arbiter.weightOf(_job, _members(A | B | C)), 0);
    }

    function test_thoseWhoStalledAnchorAfterNewcomers() public {
        for (uint256 stalls = 1; stalls < 3; ++stalls) {
            _rollBack(0);
            eq(arbiter.anchorTime(_job, _members(D | E)), block.timestamp);
            skip(stalls * arbiter.takeoverSeconds() - 1);
            _error = ViewArbiter.AnchorTooEarly.selector;
            _anchor(A | F, ALL);
            skip(1);
            _anchor(A | F, ALL);
        }
    }

    function test_verifiedWorkAnchorsFirstUnlessItStalled() public {
        _earn(A);
        _rollBack(1 ether);
        _error = ViewArbiter.AnchorTooEarly.selector;
        _anchor(D | E, ALL);
        _anchor(A | B, ALL);
        _rollBack(1 ether);
        _error = ViewArbiter.AnchorTooEarly.selector;
        _anchor(A | B, ALL);
        _anchor(D | E, ALL);
    }

    function _earn(uint256 who) private {
        settle(_job, paying(_job, _who(who), 1 ether));
        claim(_job, _who(who), 1 ether);
    }

    function _rollBack(uint96 total) private {
        Ballot memory ballot = paying(_job, _who(A), total);
        ballot.result.rollback = true;
        settle(_job, ballot);
    }

    function _refunds(uint256 who) private {
        arbiter.completeTakeover(_job);
        eq(wealth(_who(who)), FUNDS);
    }

    function _anchor(uint256 set, uint256 signers) private {
        (address[] memory members, bytes[] memory signed) = (_members(set), _sign(set, signers, _view(0, set)));
        if (_succeeds()) _recorded = set;
        arbiter.anchorView(_job, members, signed);
    }

    function _record(uint64 number, uint256 set, uint256 signers) private {
        bytes[] memory signed = _sign(_recorded, signers, _view(number, set));
        (address[] memory members, address[] memory current) = (_members(set), _members(_recorded));
        if (_succeeds()) _recorded = set;
        arbiter.recordView(_job, number, members, current, signed);
    }

    function _propose(uint256 sender, uint256 set, uint256 signers) private {
        bytes[] memory signed = _sign(set, signers, _statement("Takeover", "address[] members)", _hash(set)));
        (address[] memory current, uint16[] memory indices) = (_members(_recorded), new uint16[](_size(set)));
        for (uint256 bit = 1; bit < ALL; bit *= 2) {
            if (set & bit != 0) indices[_size(set % bit)] = _size(_recorded % bit);
        }
        by(_who(sender));
        _succeeds();
        arbiter.proposeTakeover(_job, current, indices, signed);
    }

    function _object(bool pardon, uint256 signers) private {
        (address[] memory current, bytes[] memory signed) = (_members(_recorded), _objections(pardon, signers));
        _succeeds();
        arbiter.cancelTakeover(_job, pardon, current, signed);
    }

    function _succeeds() private returns (bool succeeds) {
        succeeds = _error == 0;
        if (!succeeds) fails(_error);
        _error = 0;
    }

    function _objections(bool pardon, uint256 signers) private view returns (bytes[] memory) {
        bytes32 hash = arbiter.takeover(_job).membersHash;
        return _sign(_recorded, signers, _statement(pardon ? "Pardon" : "Objection", "bytes32 membersHash)", hash));
    }

    function _statement(string memory name, bytes memory last, bytes32 hash) private view returns (bytes32) {
        bytes32 kind = keccak256(abi.encodePacked(name, "(uint256 jobId,uint64 epoch,uint64 number,uint256 cancelled,", last));
        View memory newest = arbiter.newestView(_job);
        return keccak256(abi.encode(kind, _job, newest.epoch, newest.number, arbiter.cancelled(_job), hash));
    }

    function _view(uint64 number, uint256 set) private view returns (bytes32) {
        bytes32 kind = keccak256("View(uint256 jobId,uint64 epoch,uint64 number,address[] members)");
        return keccak256(abi.encode(kind, _job, arbiter.newestView(_job).epoch, number, _hash(set)));
    }

    function _isView(uint64 epoch, uint64 number, uint256 set) private view {
        vm.assertEq(keccak256(abi.encode(arbiter.newestView(_job))), keccak256(abi.encode(epoch, number, _hash(set))));
    }

    function _sign(uint256 set, uint256 signers, bytes32 content) private view returns (bytes[] memory signed) {
        signed = new bytes[](_size(set));
        for (uint256 i = 0; i < 6; ++i) {
            if (set & signers & (1 << i) == 0) continue;
            signed[_size(set % (1 << i))] = signature(_keys[i], "Hydra views", address(arbiter), content);
        }
    }

    function _members(uint256 set) private view returns (address[] memory members) {
        members = new address[](_size(set));
        for (uint256 i = 0; i < 6; ++i) {
            if (set & (1 << i) != 0) members[_size(set % (1 << i))] = person(_keys[i]);
        }
    }

    function _who(uint256 one) private view returns (address) {
        return _members(one)[0];
    }

    function _hash(uint256 set) private view returns (bytes32) {
        return keccak256(abi.encodePacked(_members(set)));
    }

    function _size(uint256 set) private pure returns (uint16 size) {
        for (; set != 0; set /= 2) {
            size += uint16(set % 2);
        }
    }
}
