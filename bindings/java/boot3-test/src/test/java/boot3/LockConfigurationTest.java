package boot3;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.integration.support.locks.LockRegistry;

@Timeout(60)
class LockConfigurationTest {
  @Test
  void registryLocksOnTheConfiguredServer() throws Exception {
    try (var server = Server.builder().listen("127.0.0.1:0").start();
        var other = FairlockClient.builder().servers(server.address()).build();
        var context =
            SpringApplication.run(
                LockConfiguration.class,
                "--fairlock.servers=" + server.address(),
                "--spring.main.banner-mode=off",
                "--logging.level.root=warn")) {
      var registry = context.getBean(LockRegistry.class);
      registry.executeLocked(42, () -> assertTrue(other.locked("42")));
      assertFalse(other.locked("42"));
    }
  }
}
