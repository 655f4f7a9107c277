package io.fairlock.programs;

import io.fairlock.FairlockClient;

/** Ends once the poller waits in Java after a close. In native code, it would delay the exit. */
public final class ClosedClient {
  public static void main(String[] arguments) throws Exception {
    // On a busy machine, the idle thread can end before this one has seen it.
    for (int attempt = 0; attempt < 10; attempt++) {
      Thread poller = useClient();
      while (poller.isAlive()) {
        if (poller.getState() == Thread.State.TIMED_WAITING) {
          System.out.println("waiting in Java");
          return;
        }
        Thread.sleep(5);
      }
    }
  }

  private static Thread useClient() throws InterruptedException {
    try (var client = FairlockClient.builder().build();
        var lock = client.lock("main")) {
      return Thread.getAllStackTraces().keySet().stream()
          .filter(thread -> thread.getName().equals("fairlock-poller"))
          .findAny()
          .orElseThrow();
    }
  }
}
