package io.fairlock;

import java.util.HexFormat;
import java.util.List;
import org.jspecify.annotations.Nullable;

/**
 * One page of a listing.
 *
 * @param locks the held locks
 * @param next the opaque cursor for the next page, or null on the last page
 */
public record LockPage(List<HeldLock> locks, @Nullable String next) {
  static LockPage read(Value record) {
    return new LockPage(
        record.field("locks").list(HeldLock::read),
        record.field("next").optional(LockPage::readCursor));
  }

  /**
   * Encodes the cursor in hexadecimal. The cursor is a key, and decoding it as text could change
   * it: a key that a client in another language has locked need not be UTF-8.
   */
  private static String readCursor(Value key) {
    return HexFormat.of().formatHex(key.bytes());
  }

  static Bytes parseCursor(String cursor) {
    try {
      return new Bytes(HexFormat.of().parseHex(cursor));
    } catch (IllegalArgumentException e) {
      throw new IllegalArgumentException(
          "after must be the cursor of a page, got \"" + cursor + "\"", e);
    }
  }
}
