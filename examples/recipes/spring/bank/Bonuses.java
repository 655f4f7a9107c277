package bank;

import org.springframework.scheduling.annotation.Async;
import org.springframework.stereotype.Service;
import org.springframework.transaction.event.TransactionalEventListener;

@Service
class Bonuses {
  record AccountOpened(long id) {}

  private final Deposits deposits;

  Bonuses(Deposits deposits) {
    this.deposits = deposits;
  }

  @Async // Needs @EnableAsync.
  @TransactionalEventListener
  public void payBonus(AccountOpened account) {
    deposits.deposit(account.id(), 10);
  }
}
