package io.fairlock.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.LockPage;
import io.fairlock.LogRecord;
import io.fairlock.Server;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import tools.jackson.databind.json.JsonMapper;

/**
 * Checks that Jackson can serialize the client's results, because a controller may return any of
 * them. The tests are in this module because it has Jackson through Spring MVC.
 */
@Timeout(60)
class JsonTest {
  final JsonMapper mapper = new JsonMapper();
  final CompletableFuture<LogRecord> acquired = new CompletableFuture<>();
  final Server server = Server.builder().listen("127.0.0.1:0").start();
  final FairlockClient client =
      FairlockClient.builder()
          .servers(server.address())
          .name("worker")
          .logLocks(true)
          .onLog(record -> {
            if (record.event().equals("acquire")) {
              acquired.complete(record);
            }
          })
          .build();

  @AfterEach
  void stop() {
    client.close();
    server.close();
  }

  @Test
  void resultsKeepTheirKeyAndValue() throws Exception {
    String key = "\"key\":\"scheduler\"";
    String value = "\"value\":\"10.0.0.5:80\"";
    var election = client.election("scheduler");

    try (var leadership = election.campaign("10.0.0.5:80")) {
      assertJsonHas(election.leader().orElseThrow(), value);
      assertJsonHas(client.inspect("scheduler"), key, value);
      assertJsonHas(client.holders("scheduler"), key, value);
      assertJsonHas(client.locks(""), key, value);
      assertJsonHas(acquired.get(), key);
      assertJsonHas(client.status(), "\"node\":\"" + server.address() + "\"");
      assertJsonHas(leadership.fenceSql("sqlite"), "fairlock_fence");

      // A second candidate queues behind the leader.
      var waiter = election.campaignAsync("10.0.0.6:80");
      while (client.waiters("scheduler").count() == 0) {
        Thread.sleep(10);
      }
      assertJsonHas(client.waiters("scheduler"), "\"name\":\"worker\"");
      waiter.cancel(false);
    }
  }

  @Test
  void pageKeepsItsCursor() throws Exception {
    try (var first = client.lock("a");
        var second = client.lock("b")) {
      // A page with a limit of one key has a cursor to the other key.
      LockPage page = client.locks(/* prefix= */ "", /* after= */ null, /* limit= */ 1);
      assertNotNull(page.next());

      String json = mapper.writeValueAsString(page);
      assertEquals(page, mapper.readValue(json, LockPage.class));
    }
  }

  void assertJsonHas(Object result, String... parts) {
    String json = mapper.writeValueAsString(result);
    for (String part : parts) {
      assertTrue(json.contains(part), json);
    }
  }
}
