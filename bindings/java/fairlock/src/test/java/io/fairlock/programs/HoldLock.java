package io.fairlock.programs;

import io.fairlock.FairlockClient;

/** Holds a key that is an emoji until its input ends. */
public final class HoldLock {
  public static void main(String[] arguments) throws Exception {
    try (var client = FairlockClient.builder().build();
        var lock = client.lock("🔒")) {
      System.out.println("held");
      System.in.read();
    }
  }
}
