package io.fairlock.spring;

import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;

@EnableAutoConfiguration
class Applications {
  static SpringApplicationBuilder application(String servers, String... properties) {
    return new SpringApplicationBuilder(Applications.class)
        .properties("fairlock.servers=" + servers)
        .properties("spring.main.banner-mode=off", "logging.level.root=off")
        .properties(properties);
  }

  /** Polls until the test's timeout. */
  static void await(BooleanSupplier condition) throws InterruptedException {
    while (!condition.getAsBoolean()) {
      TimeUnit.MILLISECONDS.sleep(10);
    }
  }
}
