import static java.nio.charset.StandardCharsets.UTF_8;

import io.fairlock.AsyncClient;
import io.fairlock.ClientClosedException;
import io.fairlock.ConnectionFailedException;
import io.fairlock.Election;
import io.fairlock.FairlockClient;
import io.fairlock.HeldLock;
import io.fairlock.Leader;
import io.fairlock.LockHandle;
import io.fairlock.LockLostException;
import io.fairlock.LockOptions;
import io.fairlock.LostReason;
import io.fairlock.RefusedException;
import io.fairlock.ReleaseUnconfirmedException;
import io.fairlock.Server;
import io.fairlock.WaitTimeoutException;
import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * The Java conformance driver, for the API that its argument names: {@code sync} or {@code async}.
 * See ../README.md for the commands. An instance serves one run.
 */
public final class Driver {
  private static final List<String> CLIENT_OPTIONS =
      List.of(
          "servers=",
          "url_prefix=",
          "namespace=",
          "name=",
          "secret=",
          "ca_file=",
          "connect_timeout=",
          "retry_for=",
          "follow_redirects=",
          "log=");
  private static final List<String> CALL_OPTIONS =
      List.of(
          "lease=",
          "wait=",
          "deadline=",
          "keep_alive",
          "min_hold=",
          "max_hold=",
          "release_after_disconnect=",
          "shared",
          "limit=",
          "weight=",
          "value=",
          "cancellable");

  private static boolean useAsync;

  private final Consumer<String> output;
  private final Map<String, LockHandle> locks = new ConcurrentHashMap<>();
  private final Map<String, Operation> pending = new ConcurrentHashMap<>();

  /** The functions that end the body of a {@code withLock}. */
  private final Map<String, Supplier<CompletableFuture<?>>> scopes = new ConcurrentHashMap<>();

  private volatile FairlockClient client;

  private static final class ScopeException extends RuntimeException {}

  private Driver(Consumer<String> output) {
    this.output = output;
  }

  public static void main(String[] arguments) throws Exception {
    useAsync = arguments[0].equals("async");
    warmUp();

    var out = new PrintStream(System.out, true, UTF_8);
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    var runs = new HashMap<String, Driver>();
    out.println("ready");
    String line;
    while ((line = input.readLine()) != null) {
      String[] words = line.split(" ", 2);
      String runId = words[0];
      String command = words[1];

      Driver run =
          runs.computeIfAbsent(runId, id -> new Driver(text -> out.println(id + " " + text)));
      if (command.equals("end")) {
        runs.remove(runId).end();
      } else {
        run.start(command);
      }
    }
  }

  /** Lets the client stop reconnecting, which it does once it is closed and has no locks. */
  private void end() {
    if (client != null) {
      client.async().close();
    }
    locks.values().forEach(LockHandle::detach);
  }

  /** Loads the classes, which would otherwise delay the first scenarios. */
  private static void warmUp() throws InterruptedException {
    try (var server = Server.builder().listen("127.0.0.1:0").start()) {
      var run = new Driver(text -> {});
      for (String command :
          List.of(
              "open 0 servers=" + server.address(),
              "acquire 1 k lease=5000",
              "acquire 2 k wait=1",
              "try 3 k",
              "renew 4 1",
              "release 5 1",
              "close 6")) {
        run.start(command).join();
      }
    }
  }

  /** Returns once the call has started, so that calls keep the order of the commands. */
  private Thread start(String command) {
    if (command.split(" ")[0].equals("exit")) {
      System.exit(0);
    }

    String[] words = command.split(" ", -1);
    var operation = new Operation(words);
    Optional<String> unknown = unknownOption(words);
    if (unknown.isPresent()) {
      operation.report("unknown option " + unknown.get());
      return null;
    }

    if (operation.verb.equals("cancel")) {
      Optional.ofNullable(pending.get(operation.name)).ifPresent(Operation::cancel);
      return null;
    }

    pending.put(operation.name, operation);
    operation.start();
    while (operation.isAlive() && operation.getState() != Thread.State.WAITING) {
      Thread.yield();
    }
    return operation;
  }

  /** Returns the first word after the command's operands that is not an option. */
  private static Optional<String> unknownOption(String[] words) {
    List<String> known = words[0].equals("open") ? CLIENT_OPTIONS : CALL_OPTIONS;
    int operands =
        Map.of("open", 0, "attach", 2, "campaign", 2, "token", 2).getOrDefault(words[0], 1);
    return Arrays.stream(words)
        .skip(2 + operands)
        .filter(word -> !word.isEmpty() && !known.contains(word.replaceFirst("=.*", "=")))
        .findFirst();
  }

  /** One command, which runs on its own thread. */
  private final class Operation extends Thread {
    final String verb;
    final String name;
    final List<String> flags = new ArrayList<>();
    final Map<String, String> options = new HashMap<>();

    /** Orders the report of a loss after that of the grant. */
    final CompletableFuture<Void> reported = new CompletableFuture<>();

    volatile CompletableFuture<?> future;

    Operation(String[] words) {
      setDaemon(true);
      verb = words[0];
      name = words[1];

      for (String word : Arrays.asList(words).subList(2, words.length)) {
        String[] option = word.split("=", 2);
        if (option.length == 2) {
          options.put(option[0], option[1]);
        } else {
          flags.add(word);
        }
      }
    }

    @Override
    public void run() {
      String result;
      try {
        result = execute();
      } catch (Exception e) {
        result = "error " + describe(e instanceof ExecutionException ? e.getCause() : e);
      }

      pending.remove(name, this);
      report(result);
      reported.complete(null);
    }

    void cancel() {
      if (future == null) {
        interrupt();
      } else {
        future.cancel(false);
      }
    }

    void report(String text) {
      output.accept(name + " " + text);
    }

    /** Makes a call whose blocking form responds to an interrupt. */
    <T> T waiting(Callable<T> blocking, Supplier<CompletableFuture<T>> async) throws Exception {
      return useAsync ? get(async.get()) : blocking.call();
    }

    /** Makes a call that only its asynchronous form can cancel. */
    <T> T call(Callable<T> blocking, Supplier<CompletableFuture<T>> async) throws Exception {
      return flags.contains("cancellable") ? get(async.get()) : waiting(blocking, async);
    }

    <T> T get(CompletableFuture<T> started) throws Exception {
      future = started;
      return started.get();
    }

    String execute() throws Exception {
      if (verb.equals("open")) {
        client = builder().build();
        return "open";
      }

      AsyncClient async = client == null ? null : client.async();
      String first = flags.isEmpty() ? "" : flags.get(0);
      String key = decode(first);
      LockHandle lock = locks.get(first);
      LockOptions with = lockOptions();

      switch (verb) {
        case "acquire":
          return granted(waiting(() -> client.lock(key, with), () -> async.lock(key, with)));
        case "try":
          return call(() -> client.tryLock(key, with), () -> async.tryLock(key, with))
              .map(this::granted)
              .orElse("none");
        case "acquire_all":
          List<String> keys = Arrays.stream(first.split(",")).map(Driver::decode).toList();
          return granted(
              waiting(() -> client.lockAll(keys, with), () -> async.lockAll(keys, with)));
        case "attach":
          return granted(
              call(
                  () -> client.attach(key, token(), with), () -> async.attach(key, token(), with)));
        case "campaign":
          Election election = client.election(key);
          String value = decode(flags.get(1));
          return granted(
              waiting(
                  () -> election.campaign(value, with), () -> election.campaignAsync(value, with)));
        case "enter_scope":
          return granted(waiting(() -> client.lock(key, with), () -> withLock(key, with)));
        case "check":
          lock.check();
          return "passed";
        case "detach":
          return "token " + lock.detach();
        case "token":
          return "token " + lock.tokenFor(decode(flags.get(1)));
        case "locked":
          return "locked " + call(() -> client.locked(key), () -> async.locked(key));
        case "force_release":
          return "released " + call(() -> client.forceRelease(key), () -> async.forceRelease(key));
        case "leader":
          return describe(call(client.election(key)::leader, client.election(key)::leaderAsync));
        case "observe":
          Election.Observer observer = client.election(key).observe();
          while (true) {
            report(describe(waiting(observer::next, observer::nextAsync)));
          }
        case "release":
          return "released " + call(lock::release, lock::releaseAsync);
        case "renew":
          Duration lease = options.containsKey("lease") ? millis(options.get("lease")) : null;
          return lease == null
              ? run("renewed", lock::renew, lock::renewAsync)
              : run("renewed", () -> lock.renew(lease), () -> lock.renewAsync(lease));
        case "wait_lost":
          return "ended "
              + waiting(lock::waitLost, lock::waitLostAsync)
                  .map(Driver::describe)
                  .orElse("released");
        case "remaining":
          return "remaining " + lock.remaining().toMillis();
        case "held":
          return "held " + lock.isHeld();
        case "exit_scope":
          return run("exited", lock::close, scopes.getOrDefault(first, lock::closeAsync));
        case "fail_scope":
          try (lock) {
            throw new ScopeException();
          }
        case "close":
          return run("closed", client::close, async::close);
        default:
          return "unknown verb " + verb;
      }
    }

    /** Makes a call that has no value, and returns {@code result}. */
    String run(String result, Runnable blocking, Supplier<CompletableFuture<?>> async)
        throws Exception {
      if (useAsync || flags.contains("cancellable")) {
        get(async.get());
      } else {
        blocking.run();
      }
      return result;
    }

    /** Completes with the lock once the body of {@code withLock} runs. */
    CompletableFuture<LockHandle> withLock(String key, LockOptions with) {
      var entered = new CompletableFuture<LockHandle>();
      var body = new CompletableFuture<Void>();
      CompletableFuture<Void> scope =
          client
              .async()
              .withLock(
                  key,
                  with,
                  lock -> {
                    entered.complete(lock);
                    return body;
                  });

      scope.whenComplete(
          (done, failure) -> {
            if (failure != null) {
              entered.completeExceptionally(failure);
            }
          });

      scopes.put(
          name,
          () -> {
            body.complete(null);
            return scope;
          });
      return entered;
    }

    String granted(LockHandle lock) {
      locks.put(name, lock);
      return "granted " + encode(lock.key()) + " " + lock.token();
    }

    long token() {
      return Long.parseUnsignedLong(flags.get(1));
    }

    FairlockClient.Builder builder() {
      String servers = options.get("servers");
      FairlockClient.Builder builder = FairlockClient.builder().servers(servers.split(","));
      options.forEach(
          (option, value) -> {
            switch (option) {
              case "url_prefix" -> builder.servers(value + servers);
              case "namespace" -> builder.namespace(value);
              case "name" -> builder.name(decode(value));
              case "secret" -> builder.secret(decode(value));
              case "ca_file" -> builder.caFile(Path.of(value));
              case "connect_timeout" -> builder.connectTimeout(millis(value));
              case "retry_for" -> builder.retryFor(millis(value));
              case "log" ->
                  builder.onLog(
                      record -> {
                        if (value.equals(record.key())) {
                          output.accept("log " + record.event() + " " + record.message());
                        }
                      });
              case "follow_redirects" ->
                  builder.followRedirects(
                      FairlockClient.Redirect.valueOf(value.toUpperCase(Locale.ROOT)));
              default -> {}
            }
          });
      return builder;
    }

    LockOptions lockOptions() {
      LockOptions with =
          LockOptions.defaults()
              .onLost(reason -> reported.thenRun(() -> report("lost " + describe(reason))));
      if (flags.contains("keep_alive")) {
        with = with.keepAlive(true);
      }
      if (flags.contains("shared")) {
        with = with.shared();
      }

      for (Map.Entry<String, String> option : options.entrySet()) {
        String value = option.getValue();
        with =
            switch (option.getKey()) {
              case "lease" -> with.lease(millis(value));
              case "wait" -> with.maxWait(millis(value));
              case "deadline" -> with.deadlineNanoTime(System.nanoTime() + millis(value).toNanos());
              case "min_hold" -> with.minHold(millis(value));
              case "max_hold" -> with.maxHold(millis(value));
              case "release_after_disconnect" -> with.releaseAfterDisconnect(millis(value));
              case "limit" -> with.limit(Integer.parseInt(value));
              case "value" -> with.value(decode(value));
              case "weight" -> with.weight(Integer.parseInt(value));
              default -> with;
            };
      }
      return with;
    }
  }

  private static Duration millis(String text) {
    return Duration.ofNanos(Math.round(Double.parseDouble(text) * 1e6));
  }

  /** Decodes percent escapes. */
  private static String decode(String text) {
    byte[] encoded = text.getBytes(UTF_8);
    var decoded = new ByteArrayOutputStream();
    for (int i = 0; i < encoded.length; i++) {
      if (encoded[i] == '%') {
        decoded.write(Integer.parseInt(new String(encoded, i + 1, 2, UTF_8), 16));
        i += 2;
      } else {
        decoded.write(encoded[i]);
      }
    }
    return decoded.toString(UTF_8);
  }

  /** Percent-encodes spaces, control characters and the percent sign. */
  private static String encode(String text) {
    var encoded = new StringBuilder();
    for (char c : text.toCharArray()) {
      encoded.append(c <= ' ' || c == '%' || c == 0x7f ? "%%%02X".formatted((int) c) : c);
    }
    return encoded.toString();
  }

  private static String describe(LostReason reason) {
    return reason.name().toLowerCase(Locale.ROOT);
  }

  private static String describe(Optional<Leader> leader) {
    return "leader " + leader.map(it -> it.token() + " " + encode(it.value())).orElse("none");
  }

  private static String describe(Throwable error) {
    if (error instanceof RefusedException refused) {
      return "refused " + refused.code();
    } else if (error instanceof LockLostException lost) {
      return "lock_lost " + describe(lost.reason());
    } else if (error instanceof WaitTimeoutException timeout && timeout.holder().isPresent()) {
      HeldLock holder = timeout.holder().get();
      return "wait_timeout %s %s %d %d"
          .formatted(
              holder.key(), holder.name(), holder.age().toMillis(), timeout.position().orElse(0));
    }

    return Map.<Class<?>, String>of(
            ScopeException.class, "scope",
            WaitTimeoutException.class, "wait_timeout",
            ConnectionFailedException.class, "connection_failed",
            ReleaseUnconfirmedException.class, "release_unconfirmed",
            ClientClosedException.class, "closed",
            IllegalArgumentException.class, "invalid_argument",
            IllegalStateException.class, "invalid_argument",
            InterruptedException.class, "cancelled",
            CancellationException.class, "cancelled")
        .getOrDefault(error.getClass(), error.toString());
  }
}
