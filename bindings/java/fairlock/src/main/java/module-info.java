/**
 * Fair, fenced distributed locks. Start with {@link io.fairlock.FairlockClient}.
 *
 * <p>The module requires Java 25. It loads a native library, so the JVM prints a warning unless you
 * run with {@code --enable-native-access=io.fairlock}, or {@code =ALL-UNNAMED} on the class path.
 */
module io.fairlock {
  requires static java.sql;
  requires static org.jspecify;

  exports io.fairlock;
}
