"""Division of a gateway's pay between its browsers, which come first, and itself (decision 0101)."""

from collections import Counter

from hydra_node.training.journal.payroll import MAX_PAYEES
from hydra_validator.audit.carryover import Account
from hydra_validator.rewards import split

MAX_JOB_PAYEES = 4 * MAX_PAYEES  # their leaves must fit into the result's document


def distribute(account: Account, wallet: str, earned: int, rate: int, *, last: bool, work: int) -> Counter[str]:
    """Pay out a trainer's new earnings and what was withheld before, and update `account`.

    Args:
        account: The trainer's record. Without a payroll, everything goes to `wallet`.
        wallet: The trainer's address.
        earned: Wei that it earned in this round.
        rate: Wei per sample.
        last: Whether the job ends, so that nothing is withheld.
        work: The most samples that all gateways can be paid for. They share MAX_JOB_PAYEES by their paid samples.

    Returns:
        The wei to add, by address.
    """
    if (payroll := account.payroll) is None:
        return Counter({wallet: earned})
    funds, owed, total = int(account.withheld) + earned, Counter[str](), Counter[str]()
    for payee in payroll.payees:
        owed[payee.account] += payroll.pay(payee.released + payee.held * last, rate)
        total[payee.account] += payroll.pay(payee.released + payee.held, rate)
    paid = Counter({payee: int(wei) for payee, wei in account.payees.items()})
    slots = min(MAX_PAYEES, MAX_JOB_PAYEES * account.paid // max(1, work))
    for address in [address for address, _ in owed.most_common() if address not in paid][max(0, slots - len(paid)) :]:
        del owed[address]
    due = owed - paid
    payments = +Counter(dict(zip(due, split(min(funds, due.total()), list(due.values())), strict=True)))
    account.payees = {payee: str(wei) for payee, wei in (paid + payments).items()}

    own = max(0, int(account.kept) + funds - (due if last else total - paid).total())
    # Half is paid at once, because claimed pay is a trainer's weight in takeovers.
    own = max(int(account.kept), own - (0 if last else min(payroll.deposit * rate, own // 2)))
    payments[wallet] += own - int(account.kept)
    account.kept, account.withheld = str(own), str(funds - payments.total())
    return payments
