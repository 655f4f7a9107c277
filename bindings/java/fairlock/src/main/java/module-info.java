/**
 * Fair, fenced distributed locks. Start with {@link io.fairlock.FairlockClient}.
 *
 * <p>The module loads a native library. On Java 24 and later, run with {@code
 * --enable-native-access=io.fairlock}, or {@code =ALL-UNNAMED} on the class path.
 */
module io.fairlock {
  requires static java.sql;
  requires static org.jspecify;

  exports io.fairlock;
}
