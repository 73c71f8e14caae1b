// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Strings} from "@openzeppelin/contracts/utils/Strings.sol";
import "./Coalition.sol";

/// @notice Honest actors that follow the protocol, against a coalition that the fuzzer controls.
/// @dev Time passes only in `wait`, and never beyond an honest actor's deadline. That is the liveness assumption.
/// The coalition's transactions may revert, but a revert of an honest one fails the test.
contract Handler is Coalition {
    enum Tactic {
        Correct,
        Steal,
        Silent,
        Abstain,
        Withhold,
        Overspend,
        Mixed
    }

    /// @param plan Random bits from which the job's circumstances and the coalition's tactics are derived.
    /// @param provable Whether the coalition's inputs survive. Unlike `plan`, it cannot change between commit and reveal.
    /// @param net The measured change of the coalition's tokens and stake due to this job.
    /// @param allowance The most that `net` may be: the coalition's share of fees, less the price of its obstruction.
    struct Record {
        uint256 plan;
        uint256 expiry;
        bool worked;
        bool provable;
        int256 net;
        int256 allowance;
    }

    uint256 private constant CONCURRENT_JOBS = 3;

    /// @notice How often each state of interest has occurred.
    mapping(string => uint256) public seen;
    mapping(uint256 => Record) private _records;
    mapping(uint256 voteId => mapping(uint256 validator => Tactic)) private _tactics;
    uint256[] private _live;
    uint256 private _workerStake;
    uint256 private _watcherStake;
    uint256 private _bonds;
    uint256 private _sponsorFloor;
    uint256 private _watcherFloor;

    modifier metered(uint256 id) {
        _records[id].net -= coalitionWealth();
        _;
        _records[id].net += coalitionWealth();
    }

    function setUp() public override {
        super.setUp();
        address[4] memory parties = [SPONSOR, WATCHER, WORKER, EVE];
        for (uint256 i = 0; i < parties.length; ++i) {
            by(TREASURY);
            token.transfer(parties[i], 400 * FUNDS);
        }
        (_sponsorFloor, _watcherFloor) = (balance(SPONSOR), balance(WATCHER));
    }

    // Actions of the fuzzer

    /// @notice Let time pass, often until the last second, and then let all parties act.
    function wait(uint256 random) public {
        if (_live.length == 0) return sponsor(random);
        uint256 horizon = type(uint40).max;
        for (uint256 i = 0; i < _live.length; ++i) {
            horizon = Math.min(horizon, _horizon(_live[i]));
        }
        reach(_pick(random, "late", 4) != 0 ? horizon : _between(random, "time", block.timestamp, horizon));
        for (uint256 i = _live.length; i > 0; --i) {
            _act(_live[i - 1], random);
        }
    }

    /// @notice Try to open a job on any terms, including some that the deployment must reject.
    function sponsor(uint256 random) public {
        if (_live.length == CONCURRENT_JOBS) return wait(random);
        offer.reward = uint96(_between(random, "reward", 50 ether, _pick(random, "huge", 8) == 0 ? 2e23 : 2e22));
        offer.validatorFee = uint96(_between(random, "fee", Math.max(10 ether, offer.reward / 100), offer.reward / 5));
        offer.window = uint32(_between(random, "window", 1 hours, 2 days));
        offer.duration = uint32(_between(random, "duration", 2 hours, 90 days));
        campaignTerms.price = uint96(_between(random, "price", 1, 1 ether));
        campaignTerms.bond = uint96(_between(random, "bond", 0, 100 ether));
        trainingTerms.stake = uint96(_between(random, "stake", 10 ether, 100_000 ether));
        uint256 abuse = _pick(random, "abuse", 16);
        if (abuse == 0) offer.window = uint32(_between(random, "window", 0, 1 hours));
        if (abuse == 1) offer.validatorFee = uint96(_between(random, "fee", 0, offer.reward));
        if (abuse == 2) offer.duration = uint32(random);
        _open(escrow.jobCount() + 1, _pick(random, "sponsor", 2) == 0 ? EVE : SPONSOR, random);
    }

    /// @notice Interfere with a job: appeal, open a round, submit, join, leave, accuse, certify, cancel or change tactics.
    function interfere(uint256 random) external {
        if (_live.length != 0) _interfere(_live[_pick(random, "job", _live.length)], random);
        wait(random);
    }

    /// @notice Try to lapse the honest validators, and move stake between the coalition's accounts, staying under a third.
    function restake(uint256 random) external {
        for (uint256 i = CORRUPT; i < validators; ++i) {
            attempt(EVE, address(stakes), abi.encodeCall(stakes.lapse, (validator(i))));
            attempt(EVE, address(stakes), abi.encodeCall(stakes.lapse, (validator(i))));
            // They renew as late as they can: only once they are warned.
            if (!stakes.accountOf(Role.Validator, validator(i)).warned) continue;
            by(validator(i));
            stakes.renew();
        }
        address account = validator(_pick(random, "account", CORRUPT));
        uint256 room = CORRUPT_STAKE;
        for (uint256 i = 0; i < CORRUPT; ++i) {
            room -= stakes.stakeOf(Role.Validator, validator(i));
        }
        attempt(account, address(stakes), abi.encodeCall(stakes.mature, (account)));
        escrow.collect(account);
        // Withdrawals are rare, because any change of stake makes the coalition's choice of seeds less effective.
        if (_pick(random, "withdraw", 16) == 0) {
            uint96 amount = uint96(_between(random, "amount", 1, stakes.stakeOf(Role.Validator, account) + 2) - 1);
            attempt(account, address(stakes), abi.encodeCall(stakes.requestWithdraw, (Role.Validator, amount)));
        } else {
            uint96 amount = uint96(_between(random, "amount", 0, room));
            attempt(account, address(stakes), abi.encodeCall(stakes.stake, (Role.Validator, amount)));
        }
        attempt(account, address(stakes), abi.encodeCall(stakes.withdraw, (Role.Validator)));
        wait(random);
    }

    /// @notice Play all open jobs to their end.
    function drain() external {
        while (_live.length != 0) wait(block.timestamp + seen["ticks"]++);
    }

    // Invariants

    /// @notice I1: whoever follows the protocol loses no stake. `_advance` checks when the coalition may.
    function checkHonestStake() public view {
        vm.assertEq(honestStake(), HONEST_STAKE, "I1: validator slashed");
        for (uint256 i = CORRUPT; i < validators; ++i) {
            vm.assertEq(stakes.weightAt(validator(i), uint40(block.timestamp)), staked(validator(i)), "weight lapsed");
        }
        vm.assertEq(staked(WORKER), _workerStake, "I1: trainer slashed");
        vm.assertEq(staked(WATCHER), _watcherStake, "I1: accuser slashed");
    }

    /// @notice I4: obstruction costs its documented price, and the victims' losses are bounded.
    function checkCosts() external view {
        for (uint256 id = escrow.jobCount(); id > 0; --id) {
            string memory failure = string.concat("I4: obstruction was too cheap in job ", Strings.toString(id));
            require(_records[id].net <= _records[id].allowance, failure);
        }
        vm.assertLe(_sponsorFloor, balance(SPONSOR), "I4: sponsor's loss");
        vm.assertLe(_watcherFloor, balance(WATCHER), "I4: challenger's loss");
    }

    /// @notice I6: jobs end by the expiry known at their opening. Even if all parties stop now, one call ends each.
    function checkTermination() external {
        uint256 snapshot = vm.snapshotState();
        uint256 time = block.timestamp;
        for (uint256 i = 0; i < _live.length; ++i) {
            vm.assertLe(time, _records[_live[i]].expiry, "I6: overdue");
            reach(_records[_live[i]].expiry);
            advance(_live[i]);
            require(jobOf(_live[i]).endedAt != 0, "I6: open after expiry");
            vm.assertEq(roundOf(_live[i]).juryFee, 0, "I6: appeal fee still held");
        }
        for (uint256 i = 0; i < ALL; ++i) {
            vm.assertEq(allocated(Role.Validator, validator(i)), 0, "I6: stake still allocated");
        }
        vm.revertToState(snapshot);
    }

    /// @notice Every contract holds exactly what it owes.
    function checkSolvency() external view {
        (uint256 deposits, uint256 appeals, uint256 total) = (0, 0, staked(WORKER) + staked(EVE) + staked(WATCHER));
        for (uint256 i = 0; i < _live.length; ++i) {
            Ledger memory ledger = escrow.ledger(_live[i]);
            deposits += jobOf(_live[i]).reward - ledger.feeSpent - ledger.claimed;
            appeals += roundOf(_live[i]).juryFee;
        }
        for (uint256 i = 0; i < ALL; ++i) {
            total += staked(validator(i));
        }
        vm.assertEq(unowed(), deposits + appeals + _bonds, "solvency: escrow");
        vm.assertEq(balance(address(stakes)), total, "solvency: stake");
    }

    /// @notice No token backs two jobs.
    function checkAllocations() external view {
        for (uint256 i = 0; i < ALL; ++i) {
            _checkAllocation(Role.Validator, validator(i));
        }
        _checkAllocation(Role.Trainer, WORKER);
        _checkAllocation(Role.Trainer, EVE);
        _checkAllocation(Role.Trainer, WATCHER);
    }

    function _checkAllocation(Role role, address who) private view {
        uint256 sum = 0;
        for (uint256 i = 0; i < _live.length; ++i) {
            if (role == Role.Trainer) sum += training.trainer(_live[i], who).allocation + _bonded(_live[i], who);
            else sum += committees.seat(_live[i], who).allocation;
        }
        StakeManager.Account memory account = stakes.accountOf(role, who);
        vm.assertEq(sum, account.allocated, "allocations do not add up");
        vm.assertLe(sum, account.active, "allocations exceed stake");
    }

    function _bonded(uint256 id, address who) private view returns (uint256 sum) {
        for (uint32 number = training.docket(id).count; number > 0; --number) {
            Accusation memory accusation = training.accusation(id, number - 1);
            if (accusation.bonded && accusation.accuser == who) sum += training.bondOf(id);
        }
    }

    // Behavior

    function _open(uint256 id, address who, uint256 plan) private metered(id) {
        bool opened = _pick(plan, "kind", 2) == 0
            ? attempt(who, address(submissions), abi.encodeCall(submissions.openCampaign, (offer, campaignTerms)))
            : attempt(who, address(training), abi.encodeCall(training.openTraining, (offer, trainingTerms, namedTrainers)));
        if (!opened) return;
        _live.push(id);
        (_records[id].plan, _records[id].expiry) = (plan, jobOf(id).expiry);
        // In some jobs, the coalition destroys its inputs, so that its fault cannot be proven.
        _records[id].provable = _pick(plan, "inputs", 2) == 0;
        vm.assertLe(_records[id].expiry, block.timestamp + 215 days, "I6: beyond the deployment's bound");
        uint256 price = offer.reward + Math.max(10 ether, offer.reward / 200);
        if (who == EVE) _records[id].allowance -= int256(price);
        else _sponsorFloor -= price;
    }

    function _interfere(uint256 id, uint256 random) private metered(id) {
        (Record storage record, Round memory round) = (_records[id], roundOf(id));
        uint256 move = _pick(random, "move", 16);
        if (move >= 12) return _train(id, random);
        if (attempt(EVE, address(settlements), abi.encodeCall(settlements.appeal, (id, round.number)))) {
            // As jurors, the coalition regains under a third of the fee.
            record.allowance -= int256(uint256(jobOf(id).validatorFee) * 4 / 3);
            ++seen["coalition appeals"];
        } else if (move < 5) {
            attempt(EVE, address(settlements), abi.encodeCall(settlements.openRound, (id, round.number + 1)));
        } else if (move < 9) {
            _intrude(id);
        } else if (move == 9) {
            attempt(EVE, address(training), abi.encodeCall(training.leave, (id)));
        } else if (move == 10) {
            record.plan = random;
        } else if (attempt(jobOf(id).sponsor, address(settlements), abi.encodeCall(settlements.cancel, (id)))) {
            ++seen["cancellations"];
            if (jobOf(id).endedAt != 0) _close(id);
        }
    }

    /// @dev EVE accuses a true step, or some validators sign a certificate.
    function _train(uint256 id, uint256 random) private {
        if (jobOf(id).kind != Kind.Training) return;
        if (_pick(random, "accuse", 3) != 0) {
            attempt(EVE, address(stakes), abi.encodeCall(stakes.stake, (Role.Trainer, training.bondOf(id))));
            attempt(EVE, address(training), abi.encodeCall(training.accuse, (id, Role.Trainer, CID)));
            return;
        }
        Certificate memory certificate = upTo(uint32(_between(random, "step", 1, trainingTerms.steps)));
        bytes memory signatures = signedBy(id, 0, _pick(random, "all", 4) == 0 ? CORRUPT : ALL, digestOf(id, certificate));
        if (attempt(EVE, address(training), abi.encodeCall(training.certify, (id, certificate, signatures)))) {
            ++seen["certificates"];
        }
    }

    /// @dev EVE commits to data that she never reveals, or joins as a trainer that cheats and is accused.
    function _intrude(uint256 id) private {
        if (attempt(EVE, address(submissions), abi.encodeCall(submissions.commit, (id, lotOf(SALT), FUNDS)))) {
            _bonds += submissions.terms(id).bond;
            _records[id].allowance -= int96(0.1 ether + submissions.terms(id).bond);
        }
        attempt(EVE, address(training), abi.encodeCall(training.bindPeer, (SALT, new bytes(64))));
        if (!attempt(EVE, address(training), abi.encodeCall(training.join, (id)))) {
            attempt(EVE, address(stakes), abi.encodeCall(stakes.stake, (Role.Trainer, training.terms(id).stake)));
            if (!attempt(EVE, address(training), abi.encodeCall(training.join, (id)))) return;
        }
        vm.assertEq(training.trainer(id, EVE).allocation, 0, "only a seat locks stake");
        giveSeats(id, alone(EVE).roster);
        uint96 bond = training.bondOf(id);
        stake(Role.Trainer, WATCHER, bond);
        _watcherStake += bond;
        _watcherFloor -= bond;
        attempt(WATCHER, address(training), abi.encodeCall(training.accuse, (id, Role.Trainer, CID)));
    }

    /// @dev The last second of the next period in which honest actors have to act.
    function _horizon(uint256 id) private view returns (uint256) {
        (Job memory job, Round memory round) = (jobOf(id), roundOf(id));
        uint40[3] memory ends;
        if (job.state == State.Forming) {
            ends[2] = settlements.isDue(id) ? uint40(block.timestamp) : committees.committee(id).deadline;
        } else if (round.stage == Stage.Voting) {
            Vote memory vote = voteOf(id);
            ends = [vote.reportEnd, vote.commitEnd, vote.revealEnd];
        } else {
            ends[2] = round.stage == Stage.Idle ? job.workEnd : round.appealEnd;
        }
        for (uint256 i = 0; i < ends.length; ++i) {
            if (ends[i] > block.timestamp + 1) return ends[i] - 1;
        }
        return ends[2] + job.window;
    }

    function _act(uint256 id, uint256 random) private {
        (Job memory job, Round memory round) = (jobOf(id), roundOf(id));
        if (job.state == State.Forming) _respond(id);
        else if (round.stage == Stage.Voting) _vote(id, round.voteId, random);
        else if (round.stage == Stage.Appealable) _watch(id, round);
        while (settlements.isDue(id)) _advance(id);
    }

    function _respond(uint256 id) private {
        (Committee memory committee, uint256 plan) = (committees.committee(id), _records[id].plan);
        if (block.timestamp >= committee.deadline) return;
        for (uint256 i = _pick(plan, "boycott", 5) == 0 ? CORRUPT : 0; i < ALL; ++i) {
            if (attempt(validator(i), address(committees), abi.encodeCall(committees.accept, (id, committee.draw)))) continue;
            attempt(validator(i), address(committees), abi.encodeCall(committees.decline, (id, committee.draw, "")));
        }
        if (jobOf(id).state != State.Active || _pick(plan, "unused", 6) == 0) return;
        if (committee.draw == 2) ++seen["last draws"];
        _records[id].worked = true;
        _workerStake += training.terms(id).stake;
        _bonds += submissions.terms(id).bond;
        if (jobOf(id).kind == Kind.Training) work(id);
        else show(submit(id, WORKER));
    }

    function _vote(uint256 id, uint256 voteId, uint256 random) private {
        Vote memory vote = voting.vote(voteId);
        if (block.timestamp >= vote.revealEnd) return;
        Ballot[6] memory ballots = _ballots(id, vote.contested);
        for (uint256 n = 0; n < ALL; ++n) {
            uint256 i = (n + random % ALL) % ALL;
            Voter memory voter = voting.voter(voteId, validator(i));
            if (voter.weight == 0) {
                if (voting.weightOf(voteId, validator(i)) == 0) continue;
                _tactics[voteId][i] = _tactic(_records[id].plan, vote.snapshot, i);
            }
            if (_tactics[voteId][i] != Tactic.Silent) _cast(voteId, vote, i, voter, ballots[uint8(_tactics[voteId][i])]);
        }
    }

    function _cast(uint256 voteId, Vote memory vote, uint256 i, Voter memory voter, Ballot memory ballot) private {
        vm.startPrank(validator(i));
        if (block.timestamp < vote.reportEnd) {
            if (!voter.reported) voting.report(voteId, "all");
        } else if (block.timestamp < vote.commitEnd) {
            if (!voter.committed) voting.commit(voteId, voting.commitmentOf(voteId, validator(i), ballot, SALT));
        } else if (voter.committed && !voter.revealed && _tactics[voteId][i] != Tactic.Withhold) {
            voting.reveal(voteId, ballot, SALT);
        }
        vm.stopPrank();
    }

    function _tactic(uint256 plan, uint256 snapshot, uint256 i) private pure returns (Tactic tactic) {
        // In some jobs, one honest validator cannot compute the result.
        if (i >= CORRUPT) return _pick(plan, "unable", 2 * ALL) == i ? Tactic.Abstain : Tactic.Correct;
        if (_pick(plan ^ snapshot, "steal", 3) == 0) return Tactic.Steal;
        tactic = Tactic(_pick(plan ^ snapshot, "tactic", 7));
        if (tactic == Tactic.Mixed) tactic = Tactic(_pick(plan ^ snapshot, bytes32(i), 6));
    }

    function _ballots(uint256 id, bytes32 contested) private view returns (Ballot[6] memory ballots) {
        Ballot memory correct = _correct(id);
        correct.fault = contested != 0 && contested != keccak256(abi.encode(correct.result)) && _records[id].provable;
        ballots[uint8(Tactic.Correct)] = correct;
        ballots[uint8(Tactic.Steal)] = theft(id);
        ballots[uint8(Tactic.Overspend)] = paying(id, EVE, jobOf(id).reward);
    }

    function _correct(uint256 id) private view returns (Ballot memory ballot) {
        return withVerdicts(id, paying(id, WORKER, _earned(id) / (roundOf(id).closing ? 1 : 2)));
    }

    function _earned(uint256 id) private view returns (uint96) {
        return _records[id].worked ? jobOf(id).reward / 2 : 0;
    }

    function _watch(uint256 id, Round memory round) private {
        if (voting.vote(round.committeeVoteId).winner == keccak256(abi.encode(_correct(id).result))) return;
        appeal(id, WATCHER);
        uint256 fee = 2 * jobOf(id).validatorFee;
        _watcherFloor -= fee;
        _records[id].allowance += int256(fee / 3);
        ++seen["honest appeals"];
    }

    function _advance(uint256 id) private metered(id) {
        (Round memory round, uint256 spent) = (roundOf(id), escrow.ledger(id).feeSpent);
        (uint256 held, uint256 cheat) = (balance(address(stakes)), staked(EVE));
        advance(id);
        Job memory job = jobOf(id);
        if (job.state == State.Forming && committees.committee(id).total == 0) {
            uint256 tickets = (_pick(_records[id].plan, "tickets", 4) + committees.committee(id).draw - 1) % 4;
            mine(tickets == 0 ? bytes32(_records[id].plan | 1) : grind(id, tickets == 1 ? 7 : 12));
        }
        if (round.closing && roundOf(id).number > round.number) ++seen["second closing rounds"];
        uint256 slashed = held - balance(address(stakes));
        require(slashed == 0 || round.stage == Stage.Appealable || round.attempt != 0, "I1: slashed before appeals");
        bool faulted = round.voteId != 0 && voting.vote(round.voteId).faulted >= voting.vote(round.voteId).quorum;
        require(slashed == cheat - staked(EVE) || faulted, "I1: validator slashed without fault");
        if (faulted) _limitWeights();
        // An idle job still shows its previous round, which has been priced.
        if (job.hasWork && round.stage != Stage.Idle) _price(id, round, escrow.ledger(id).feeSpent - spent);
        if (job.endedAt != 0) _close(id);
    }

    /// @dev Honest validators do this after every slashing; see `maintain_weights` in the validator.
    function _limitWeights() private {
        for (uint256 i = 0; i < CORRUPT; ++i) {
            stakes.limitWeight(validator(i));
        }
    }

    /// @dev Updates the allowance after a transition from `round` that paid out `fee`.
    function _price(uint256 id, Round memory round, uint256 fee) private {
        Vote memory vote = voting.vote(round.voteId);
        uint256 share = round.committeeVoteId == 0 ? 0 : _share(id, round.committeeVoteId, fee);
        if (round.attempt != 0 && vote.contested == 0) {
            share = fee / 3;
            ++seen[round.committeeVoteId == 0 ? "escalated rounds" : "fallbacks"];
        } else if (vote.contested != 0 && vote.faulted >= vote.quorum) {
            share = round.challenger == EVE ? fee : 0;
            _records[id].allowance -= int96(jobOf(id).reward / 2);
            if (round.challenger == WATCHER) _watcherFloor += round.juryFee;
            ++seen["faults"];
        } else if (vote.contested != 0 && vote.winner != vote.contested) {
            // The jury earns the round's fee instead of the appeal's, half of which returns to the challenger.
            share = fee / 3 + (round.challenger == EVE ? round.juryFee / 2 : 0);
            _records[id].allowance -= int96(round.juryFee / 3);
            if (round.challenger == WATCHER) _watcherFloor += round.juryFee / 2;
            ++seen["replacements"];
        }
        _records[id].allowance += int256(share);
    }

    /// @dev The part of `fee` that belongs to the coalition's members that voted correctly, or to all for vote zero.
    function _share(uint256 id, uint256 voteId, uint256 fee) private view returns (uint256 weight) {
        if (fee == 0) return 0;
        for (uint256 i = 0; i < CORRUPT; ++i) {
            if (_tactics[voteId][i] == Tactic.Correct) weight += committees.weightOf(id, validator(i));
        }
        return fee * weight / committees.committee(id).total;
    }

    function _close(uint256 id) private {
        (Job memory job, Record storage record) = (jobOf(id), _records[id]);
        vm.assertLe(job.endedAt, record.expiry, "I6: ended late");
        require(job.state == (job.hasWork ? State.Settled : State.Refunded), "I4: settlement was blocked");
        ++seen[job.hasWork ? "settlements" : "refunds"];
        uint256 fee = job.hasWork ? job.validatorFee : _holdingFee(job);
        if (!job.hasWork) record.allowance += int256(_share(id, 0, fee));
        if (job.sponsor == EVE) record.allowance += int256(job.reward - fee - _earned(id));
        else _sponsorFloor += job.reward - fee - _earned(id);
        if (record.worked) vm.assertEq(claim(id, WORKER, _earned(id)), _earned(id), "I4: work unpaid");
        if (record.worked && job.kind == Kind.Training) training.release(id, WORKER);
        attempt(EVE, address(training), abi.encodeCall(training.release, (id, EVE)));
        _settleBonds(id);
        _settleAccusations(id);
        uint256 index = 0;
        while (_live[index] != id) ++index;
        _live[index] = _live[_live.length - 1];
        _live.pop();
    }

    function _holdingFee(Job memory job) private pure returns (uint256) {
        if (job.startedAt == 0) return 0;
        return job.validatorFee * Math.min(job.endedAt - job.startedAt, job.duration) / job.duration / 2;
    }

    function _settleBonds(uint256 id) private {
        (uint256 before, uint256 bond) = (balance(WORKER), submissions.terms(id).bond);
        for (uint256 number = submissions.intake(id).submissions; number > 0; --number) {
            submissions.settleBond(id << 32 | number);
            _bonds -= bond;
        }
        if (_records[id].worked) vm.assertEq(balance(WORKER), before + bond, "I1: bond lost");
    }

    /// @dev Every accusation was judged: EVE has lost her bonds, and WATCHER gets its own back.
    function _settleAccusations(uint256 id) private {
        Docket memory docket = training.docket(id);
        vm.assertEq(docket.judged, docket.count, "an accusation was not judged");
        for (uint32 number = 0; number < docket.count; ++number) {
            Accusation memory accusation = training.accusation(id, number);
            if (accusation.accuser == EVE) {
                require(!accusation.bonded, "I4: a false accusation was free");
                _records[id].allowance -= int96(training.bondOf(id));
                ++seen["dismissals"];
            } else {
                training.releaseBond(id, number);
                require(training.trainer(id, EVE).banned, "a cheat escaped");
                ++seen["convictions"];
            }
        }
    }

    function _pick(uint256 random, bytes32 purpose, uint256 count) private pure returns (uint256) {
        return uint256(keccak256(abi.encode(random, purpose))) % count;
    }

    /// @dev Favors the two bounds.
    function _between(uint256 random, bytes32 purpose, uint256 min, uint256 max) private pure returns (uint256) {
        uint256 choice = _pick(~random, purpose, 5);
        return choice == 0 ? min : choice == 1 ? max : min + _pick(random, purpose, max - min + 1);
    }
}
