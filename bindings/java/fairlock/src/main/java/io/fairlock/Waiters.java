package io.fairlock;

import java.util.List;

/**
 * The queue of a key.
 *
 * @param count its length
 * @param first its head, in order
 */
public record Waiters(long count, List<Waiter> first) {
  static Waiters read(Value record) {
    return new Waiters(record.field("count").number(), record.field("first").list(Waiter::read));
  }
}
