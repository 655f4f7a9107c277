package io.fairlock.programs;

import io.fairlock.FairlockClient;
import java.util.concurrent.FutureTask;

/** Exits with a held lock. A hook holds another until the input ends, and starts its release. */
public final class ShutdownHook {
  public static void main(String[] arguments) throws Exception {
    var client = FairlockClient.builder().build();
    var lock = client.lock("main");

    var hook =
        new FutureTask<>(() -> {
          var second = client.async().lock("hook").get();
          lock.renew();
          System.out.println("locked in the hook");
          System.in.read();
          return second.releaseAsync();
        });
    Runtime.getRuntime().addShutdownHook(new Thread(hook));

    System.out.println("held");
    switch (System.getProperty("how")) {
      case "exit" -> System.exit(0);
      case "signal" -> Thread.currentThread().join();
      default -> {}
    }
  }
}
