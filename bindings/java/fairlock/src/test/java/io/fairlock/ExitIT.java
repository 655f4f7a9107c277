package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.programs.CloseInHook;
import io.fairlock.programs.ShutdownHook;
import io.fairlock.programs.SlowLogger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** What happens to held locks, and to the warnings about them, when the JVM exits. */
class ExitIT extends ChildJvmFixture {
  /** Matches the warning about the key "main", which both programs lock and never release. */
  private static final String MAIN_STAYS_HELD = "fairlock: .* stay held .*: \"main\"\n";

  @ParameterizedTest
  @ValueSource(strings = {"return", "exit", "signal"})
  void exitSendsTheReleasesOfShutdownHooksAndNoOthers(String how) throws Exception {
    Process exiting = start(ShutdownHook.class, "-Dhow=" + how);
    assertEquals("held", exiting.inputReader().readLine());

    // The program exits by itself, unless it waits for a signal. Its hook then takes a second lock.
    if (how.equals("signal")) {
      exiting.toHandle().destroy();
    }
    assertEquals("locked in the hook", exiting.inputReader().readLine());
    assertEquals(2, client.status().held()); // The keys are "main" and "hook".

    // Closing the input lets the hook release its lock. The other one stays held, with a warning.
    String output = remainingOutput(exiting);
    assertTrue(output.matches(MAIN_STAYS_HELD), output);
    assertTrue(client.locked("main"));
    assertFalse(client.locked("hook"));
  }

  @Test
  void closeInAShutdownHookPrintsItsWarning() throws Exception {
    String output = finish(start(CloseInHook.class));
    assertTrue(output.matches("fairlock: .* stay held .*\"main\".*\n"), output);
  }

  @Test
  void exitPrintsTheWarningOfACloseIfTheLoggerHasNot() throws Exception {
    String output = finish(start(SlowLogger.class));
    assertTrue(output.matches(MAIN_STAYS_HELD), output);
  }
}
