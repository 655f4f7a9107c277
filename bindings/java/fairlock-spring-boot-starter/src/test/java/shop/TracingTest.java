package shop;

import static java.util.stream.Collectors.toMap;
import static java.util.stream.Collectors.toSet;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import io.fairlock.Server;
import io.fairlock.WaitTimeoutException;
import io.fairlock.spring.CurrentLock;
import io.fairlock.spring.Locked;
import io.micrometer.common.KeyValue;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationFilter;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.tracing.Tracer;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.sdk.common.CompletableResultCode;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SpanExporter;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Import;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/**
 * Tests the spans and meters of acquires, using Spring Boot's tracing with the OpenTelemetry SDK.
 */
@Timeout(120)
class TracingTest {
  /** Arbitrary, but below the 200 threads of the web server, because all requests wait at once. */
  private static final int REQUESTS = 20;

  private static final long POLL_MILLIS = 10;

  /** The histogram buckets that the application configures for the timers. */
  private static final List<String> BUCKETS = List.of("10ms", "1s");

  /** The fields of a response from {@link Counter}. */
  private record Reply(String spanId, String token, String count) {
    static Reply parse(String body) {
      String[] fields = body.split(" ");
      return new Reply(fields[0], fields[1], fields[2]);
    }
  }

  @EnableAutoConfiguration
  @Import({Counter.class, Exporter.class, LowCardinalityKeys.class})
  static class Application {}

  @RestController
  static class Counter {
    private final Tracer tracer;
    private volatile int count;

    Counter(Tracer tracer) {
      this.tracer = tracer;
    }

    /** Returns the current span, the token and the new count. */
    @GetMapping("/")
    @Locked(key = "'counter'")
    public String increment() throws InterruptedException {
      int read = count;
      // Without the lock, this pause would make concurrent requests lose updates.
      Thread.sleep(1);
      count = read + 1;
      String span = tracer.currentSpan().context().spanId();
      return span + " " + CurrentLock.get("counter").token() + " " + count;
    }
  }

  /** Collects the finished spans. */
  static class Exporter implements SpanExporter {
    final List<SpanData> spans = new CopyOnWriteArrayList<>();

    @Override
    public CompletableResultCode export(Collection<SpanData> batch) {
      spans.addAll(batch);
      return flush();
    }

    @Override
    public CompletableResultCode flush() {
      return CompletableResultCode.ofSuccess();
    }

    @Override
    public CompletableResultCode shutdown() {
      return flush();
    }
  }

  /**
   * Collects the names of an acquire's low-cardinality attributes, which can become metric tags.
   */
  static class LowCardinalityKeys implements ObservationFilter {
    final Set<String> keys = ConcurrentHashMap.newKeySet();

    @Override
    public Observation.Context map(Observation.Context context) {
      if ("fairlock.acquire".equals(context.getName())) {
        context.getLowCardinalityKeyValues().stream().map(KeyValue::getKey).forEach(keys::add);
      }
      return context;
    }
  }

  private final Server server = Server.builder().listen("127.0.0.1:0").start();
  private final FairlockClient other =
      FairlockClient.builder().servers(server.address()).name("other").build();
  private final ConfigurableApplicationContext context =
      SpringApplication.run(
          Application.class,
          "--fairlock.servers=" + server.address(),
          "--management.metrics.distribution.slo.fairlock=" + String.join(",", BUCKETS),
          "--management.tracing.sampling.probability=1",
          "--server.port=0",
          "--spring.main.web-application-type=servlet",
          "--spring.main.banner-mode=off",
          "--logging.level.root=off");

  @AfterEach
  void stop() {
    context.close();
    other.close();
    server.close();
  }

  /** Returns the spans of the finished acquires, in the order in which they ended. */
  private List<SpanData> acquireSpans() {
    context.getBean(SdkTracerProvider.class).forceFlush().join(1, TimeUnit.MINUTES);
    return context.getBean(Exporter.class).spans.stream()
        .filter(span -> span.getName().equals("fairlock.acquire"))
        .toList();
  }

  /** Returns the attributes without their prefix. */
  private static Map<String, Object> attributes(SpanData span) {
    return span.getAttributes().asMap().entrySet().stream()
        .collect(
            toMap(entry -> entry.getKey().getKey().replace("fairlock.", ""), Map.Entry::getValue));
  }

  private static boolean isError(SpanData span) {
    return span.getStatus().getStatusCode() == StatusCode.ERROR;
  }

  private long timerCount(String name) {
    return context.getBean(MeterRegistry.class).find(name).timers().stream()
        .mapToLong(Timer::count)
        .sum();
  }

  private Set<String> fairlockMeterNames() {
    return context.getBean(MeterRegistry.class).getMeters().stream()
        .filter(meter -> meter.getId().getTag("le") == null) // Each bucket is also a gauge.
        .map(meter -> meter.getId().getName())
        .filter(name -> name.startsWith("fairlock"))
        .collect(toSet());
  }

  /** Sends {@link #REQUESTS} requests that all contend for the lock, and returns the replies. */
  private List<Reply> sendContendingRequests() throws Exception {
    String port = context.getEnvironment().getProperty("local.server.port");
    var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port)).build();
    var http = HttpClient.newHttpClient();

    // Holding the key makes all requests wait at the same time.
    var gate = other.lock("counter");
    var responses =
        Stream.generate(() -> http.sendAsync(request, BodyHandlers.ofString()))
            .limit(REQUESTS)
            .toList();
    while (other.waiters("counter").count() < REQUESTS) {
      Thread.sleep(POLL_MILLIS);
    }
    gate.close();

    return responses.stream().map(response -> Reply.parse(response.join().body())).toList();
  }

  @Test
  void concurrentRequestsHaveTheirOwnSpansAndAreCountedOnce() throws Exception {
    List<Reply> replies = sendContendingRequests();

    // No update was lost.
    assertEquals(REQUESTS, replies.stream().map(Reply::count).distinct().count());

    // The span of each request is the parent of one acquire, which has that request's token.
    Map<String, SpanData> byParent =
        acquireSpans().stream().collect(toMap(SpanData::getParentSpanId, span -> span));
    assertEquals(replies.stream().map(Reply::spanId).collect(toSet()), byParent.keySet());
    assertEquals(REQUESTS, byParent.size());
    for (Reply reply : replies) {
      SpanData span = byParent.get(reply.spanId());
      assertEquals(
          Map.of(
              "key", "counter", "mode", "exclusive", "outcome", "granted", "token", reply.token()),
          attributes(span));
      assertEquals(SpanKind.INTERNAL, span.getKind());
    }

    // The client's logging thread updates the timers, so they can lag behind the replies.
    while (timerCount("fairlock.client.hold") < REQUESTS) {
      Thread.sleep(POLL_MILLIS);
    }
    assertEquals(REQUESTS, timerCount("fairlock.client.wait"));

    // The timer has the configured buckets, and tracing adds no meters of its own.
    var waits = context.getBean(MeterRegistry.class).get("fairlock.client.wait").timer();
    assertEquals(BUCKETS.size(), waits.takeSnapshot().histogramCounts().length);
    assertEquals(Set.of("fairlock.client.wait", "fairlock.client.hold"), fairlockMeterNames());
  }

  @Test
  void timeoutIsAnErrorButATryOrACancellationIsNot() throws Exception {
    var client = context.getBean(FairlockClient.class);

    // The wait leaves a busy machine time to acquire "a" and to reach "k" in lockAll.
    var briefly = LockOptions.defaults().maxWait(Duration.ofSeconds(1));

    // Make four acquires in one parent span, while another client holds "k".
    var parent = Observation.start("job", context.getBean(ObservationRegistry.class));
    String parentId;
    try (var scope = parent.openScope();
        var held = other.lock("k")) {
      parentId = context.getBean(Tracer.class).currentSpan().context().spanId();

      client.tryLock("k", LockOptions.defaults().shared());
      client.async().lock("k").cancel(false);
      assertThrows(WaitTimeoutException.class, () -> client.lockAll(List.of("a", "k"), briefly));
      client.async().lock("free").get().close();
    }
    parent.stop();

    List<SpanData> spans = acquireSpans();
    assertEquals(4, spans.size());
    assertEquals(Set.of(parentId), spans.stream().map(SpanData::getParentSpanId).collect(toSet()));

    SpanData tried = spans.get(0);
    assertEquals(
        Map.of("key", "k", "mode", "shared", "outcome", "not_acquired"), attributes(tried));
    assertFalse(isError(tried));

    SpanData cancelled = spans.get(1);
    assertEquals(
        Map.of("key", "k", "mode", "exclusive", "outcome", "cancelled"), attributes(cancelled));
    assertFalse(isError(cancelled));

    // Of the two keys of lockAll, the span reports the one that was held.
    SpanData timedOut = spans.get(2);
    assertEquals(
        Map.of("key", "k", "mode", "exclusive", "outcome", "timeout", "holder", "other"),
        attributes(timedOut));
    assertTrue(isError(timedOut));

    SpanData granted = spans.get(3);
    assertFalse(isError(granted));

    // Keys, tokens and holders are unbounded, so no outcome may report them as low-cardinality.
    assertEquals(
        Set.of("fairlock.mode", "fairlock.outcome"),
        context.getBean(LowCardinalityKeys.class).keys);
  }
}
