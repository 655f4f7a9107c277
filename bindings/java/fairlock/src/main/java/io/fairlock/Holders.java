package io.fairlock;

import java.util.List;

/**
 * The holders of a key.
 *
 * @param count their number
 * @param first the first holders, in token order
 */
public record Holders(long count, List<HeldLock> first) {
  static Holders read(Reply reply) {
    return new Holders(reply.number(), reply.list(HeldLock::read));
  }
}
