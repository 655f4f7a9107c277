package io.fairlock;

import java.util.List;
import org.jspecify.annotations.Nullable;

/**
 * One page of a listing.
 *
 * @param locks the held locks
 * @param next the cursor for the next page, or null on the last page
 */
public record LockPage(List<HeldLock> locks, @Nullable Bytes next) {
  static LockPage read(Reply reply) {
    return new LockPage(reply.list(HeldLock::read), reply.optional(Reply::bytes));
  }
}
