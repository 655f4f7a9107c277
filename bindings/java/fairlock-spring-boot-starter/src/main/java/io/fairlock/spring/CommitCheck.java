package io.fairlock.spring;

import java.util.ArrayList;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;

/**
 * Rolls back a transaction inside a {@link Locked} method whose lock is known to be lost, unless
 * {@link Locked#throwOnLost} is off. Each {@link ConfigurableTransactionManager} bean gets a
 * listener that throws before such a commit.
 */
final class CommitCheck implements BeanPostProcessor {
  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof ConfigurableTransactionManager manager) {
      // Replace the list of listeners, because addListener would fail if the application has set an
      // immutable list.
      var listeners = new ArrayList<>(manager.getTransactionExecutionListeners());
      listeners.add(new Listener());
      manager.setTransactionExecutionListeners(listeners);
    }
    return bean;
  }

  private static final class Listener implements TransactionExecutionListener {
    @Override
    public void beforeCommit(TransactionExecution transaction) {
      // token() is called only because it throws LockLostException after a loss.
      CurrentLock.frames()
          .filter(CurrentLock.Frame::throwOnLost)
          .forEach(frame -> frame.lock().token());
    }
  }
}
