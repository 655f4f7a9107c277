package io.fairlock;

import java.util.List;

/**
 * The holders of a key.
 *
 * @param count their number
 * @param first the first holders, in token order
 */
public record Holders(long count, List<HeldLock> first) {
  static Holders read(Value record) {
    return new Holders(record.field("count").number(), record.field("first").list(HeldLock::read));
  }
}
