package cache;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.MINUTES;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.abort;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.spring.Locked;
import java.io.IOException;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeoutException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.cache.autoconfigure.RedisCacheManagerBuilderCustomizer;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.data.redis.cache.RedisCacheWriter;
import org.springframework.data.redis.connection.RedisConnectionFactory;

/** Checks the README's advice on Spring's Redis cache, with a Redis that delays all writes. */
@Timeout(120)
class RedisCacheTest {
  @AutoClose final Server server = Server.builder().start();

  @AutoClose
  final FairlockClient client = FairlockClient.builder().servers(server.address()).build();

  final String port = Server.freeAddress().split(":")[1];
  Process redis;

  @EnableAutoConfiguration
  @EnableCaching
  static class Application {}

  static class Balances {
    @Locked(key = "'account:' + #id")
    @CachePut(cacheNames = "balances", key = "#id")
    public long set(long id, long balance) {
      return balance;
    }
  }

  static class ImmediateWrites {
    @Bean
    RedisCacheManagerBuilderCustomizer customizer(RedisConnectionFactory factory) {
      return builder ->
          builder.cacheWriter(RedisCacheWriter.create(factory, writer -> writer.immediateWrites()));
    }
  }

  @BeforeEach
  void startRedis() throws Exception {
    var command =
        new ProcessBuilder("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "");
    try {
      redis = command.redirectOutput(ProcessBuilder.Redirect.DISCARD).start();
    } catch (IOException e) {
      abort("needs redis-server");
    }

    awaitReply("PONG", "PING");
    // Writes stay paused until a test resumes them, because ten minutes exceed its timeout.
    String pauseMillis = Long.toString(MINUTES.toMillis(10));
    assertEquals("OK", send("CLIENT", "PAUSE", pauseMillis, "WRITE"));
  }

  @AfterEach
  void stopRedis() {
    if (redis != null) {
      redis.destroyForcibly();
    }
  }

  @Test
  void defaultWriterWritesAfterTheRelease() throws Exception {
    try (var context = start(Balances.class)) {
      // Redis has paused writes, yet the call returns and releases the lock.
      context.getBean(Balances.class).set(/* id= */ 1, /* balance= */ 10);
      assertFalse(client.locked("account:1"));
      assertEquals("0", send("EXISTS", "balances::1"));

      send("CLIENT", "UNPAUSE");
      awaitReply("1", "EXISTS", "balances::1");
    }
  }

  @Test
  void immediateWriterWritesUnderTheLock() throws Exception {
    try (var context = start(Balances.class, ImmediateWrites.class)) {
      var call = CompletableFuture.runAsync(() -> context.getBean(Balances.class).set(1, 10));

      // Redis has received the write. A call that did not wait for it would now return, and the
      // margin gives it time to do so.
      awaitReply("blocked_clients:1", "INFO", "clients");
      long marginMillis = 1000;
      assertThrows(TimeoutException.class, () -> call.get(marginMillis, MILLISECONDS));
      assertTrue(client.locked("account:1"));

      send("CLIENT", "UNPAUSE");
      call.get();
      assertEquals("1", send("EXISTS", "balances::1"));
    }
  }

  ConfigurableApplicationContext start(Class<?>... beans) {
    return new SpringApplicationBuilder(Application.class)
        .sources(beans)
        .properties("fairlock.servers=" + server.address())
        .properties("spring.data.redis.host=127.0.0.1", "spring.data.redis.port=" + port)
        .run();
  }

  String send(String... command) throws IOException {
    var cli = new ProcessBuilder("redis-cli", "-p", port).redirectErrorStream(true);
    cli.command().addAll(List.of(command));
    Process process = cli.start();
    return new String(process.getInputStream().readAllBytes()).strip();
  }

  /** Polls until a line of the reply is {@code expected}, or the test times out. */
  void awaitReply(String expected, String... command) throws Exception {
    while (send(command).lines().noneMatch(expected::equals)) {
      MILLISECONDS.sleep(20);
    }
  }
}
