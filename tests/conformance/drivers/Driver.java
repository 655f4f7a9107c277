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

  /** How many words precede the options, for the verbs that do not have exactly one. */
  private static final Map<String, Integer> OPERAND_COUNTS =
      Map.of("open", 0, "attach", 2, "campaign", 2, "evict_token", 2, "token", 2);

  /** The kinds of the errors that are reported without details. */
  private static final Map<Class<?>, String> ERROR_KINDS =
      Map.<Class<?>, String>of(
          ScopeException.class, "scope",
          WaitTimeoutException.class, "wait_timeout",
          ConnectionFailedException.class, "connection_failed",
          ReleaseUnconfirmedException.class, "release_unconfirmed",
          ClientClosedException.class, "closed",
          IllegalArgumentException.class, "invalid_argument",
          IllegalStateException.class, "invalid_argument",
          InterruptedException.class, "cancelled",
          CancellationException.class, "cancelled");

  private static final char DELETE = 0x7f;

  private static boolean useAsync;

  private final Consumer<String> output;

  // These maps have the operation's name as their key.
  private final Map<String, LockHandle> locks = new ConcurrentHashMap<>();
  private final Map<String, Operation> pending = new ConcurrentHashMap<>();

  /** The functions that end the body of a {@code withLock}. */
  private final Map<String, Supplier<CompletableFuture<?>>> scopes = new ConcurrentHashMap<>();

  private volatile FairlockClient client;

  /** The error with which {@code fail_scope} leaves a scope. */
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

    for (String line = input.readLine(); line != null; line = input.readLine()) {
      String[] words = line.split(" ", 2);
      String runId = words[0];
      String command = words[1];
      String verb = command.split(" ")[0];
      if (verb.equals("exit")) {
        System.exit(0);
      }

      if (!runs.containsKey(runId)) {
        runs.put(runId, new Driver(text -> out.println(runId + " " + text)));
      }
      Driver run = runs.get(runId);

      if (verb.equals("end")) {
        runs.remove(runId);
        run.end();
      } else {
        run.handle(command);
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
      List<String> commands =
          List.of(
              "open 0 servers=" + server.address(),
              "acquire 1 k lease=5000",
              "acquire 2 k wait=1",
              "try 3 k",
              "renew 4 1",
              "release 5 1",
              "close 6");

      var run = new Driver(text -> {});
      for (String command : commands) {
        Operation operation = run.new Operation(command);
        operation.start();
        operation.join();
      }
    }
  }

  /** Starts or cancels an operation. */
  private void handle(String command) {
    var operation = new Operation(command);
    Optional<String> unknown = operation.unknownOption();

    if (unknown.isPresent()) {
      operation.report("unknown option " + unknown.get());
    } else if (operation.verb.equals("cancel")) {
      Optional.ofNullable(pending.get(operation.name)).ifPresent(Operation::cancel);
    } else {
      start(operation);
    }
  }

  /** Returns once the call waits or has finished, so that calls keep the order of the commands. */
  private void start(Operation operation) {
    pending.put(operation.name, operation);
    operation.start();
    while (operation.isAlive() && operation.getState() != Thread.State.WAITING) {
      Thread.yield();
    }
  }

  /** One command, which runs on its own thread. */
  private final class Operation extends Thread {
    final String verb;
    final String name;
    final List<String> arguments;

    /** The operands, followed by the flags. */
    final List<String> positional = new ArrayList<>();

    final Map<String, String> options = new HashMap<>();

    /** Orders the report of a loss after that of the grant. */
    final CompletableFuture<Void> reported = new CompletableFuture<>();

    /** The asynchronous call that the thread waits for, if it has made one. */
    volatile CompletableFuture<?> future;

    Operation(String command) {
      setDaemon(true);

      // The negative limit keeps trailing empty words.
      List<String> words = Arrays.asList(command.split(" ", -1));
      verb = words.get(0);
      name = words.get(1);
      arguments = words.subList(2, words.size());

      for (String word : arguments) {
        String[] option = word.split("=", 2);
        if (option.length == 2) {
          options.put(option[0], option[1]);
        } else {
          positional.add(word);
        }
      }
    }

    /** Returns the first word after the operands that is not an option. */
    Optional<String> unknownOption() {
      List<String> known = verb.equals("open") ? CLIENT_OPTIONS : CALL_OPTIONS;
      int operands = OPERAND_COUNTS.getOrDefault(verb, 1);
      return arguments.stream()
          .skip(operands)
          .filter(word -> !word.isEmpty() && !known.contains(word.replaceFirst("=.*", "=")))
          .findFirst();
    }

    @Override
    public void run() {
      String result;
      try {
        result = execute();
      } catch (ExecutionException e) {
        result = "error " + describe(e.getCause());
      } catch (Exception e) {
        result = "error " + describe(e);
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
    <T> T callInterruptibly(Callable<T> blocking, Supplier<CompletableFuture<T>> async)
        throws Exception {
      return useAsync ? await(async.get()) : blocking.call();
    }

    /** Makes a call that only its asynchronous form can cancel. */
    <T> T call(Callable<T> blocking, Supplier<CompletableFuture<T>> async) throws Exception {
      return useAsync || isCancellable() ? await(async.get()) : blocking.call();
    }

    /** Like {@link #call}, for a call that has no value. */
    void callVoid(Runnable blocking, Supplier<CompletableFuture<?>> async) throws Exception {
      if (useAsync || isCancellable()) {
        await(async.get());
      } else {
        blocking.run();
      }
    }

    boolean isCancellable() {
      return positional.contains("cancellable");
    }

    /** Waits for a future, and makes it available to {@link #cancel}. */
    <T> T await(CompletableFuture<T> started) throws Exception {
      future = started;
      return started.get();
    }

    /** Returns the decoded operand, or an empty string if it is missing. */
    String operand(int index) {
      return index < positional.size() ? decode(positional.get(index)) : "";
    }

    /** Executes the command, and returns the text to report. */
    String execute() throws Exception {
      if (verb.equals("open")) {
        client = builder().build();
        return "open";
      }

      AsyncClient async = client.async();
      String key = operand(0);

      switch (verb) {
        case "acquire", "acquire_all", "attach", "campaign", "enter_scope":
          return granted(acquire(key));
        case "try":
          return tryAcquire(key).map(this::granted).orElse("none");
        case "locked":
          return "locked " + call(() -> client.locked(key), () -> async.locked(key));
        case "evict":
          return "evicted " + call(() -> client.evict(key), () -> async.evict(key));
        case "evict_token":
          long token = Long.parseUnsignedLong(operand(1));
          return "evicted " + call(() -> client.evict(key, token), () -> async.evict(key, token));
        case "force_release":
          return "released " + call(() -> client.forceRelease(key), () -> async.forceRelease(key));
        case "leader":
          Election election = client.election(key);
          Optional<Leader> leader = call(election::leader, election::leaderAsync);
          return describe(leader);
        case "observe":
          Election.Observer observer = client.election(key).observe();
          while (true) {
            Optional<Leader> next = callInterruptibly(observer::next, observer::nextAsync);
            report(describe(next));
          }
        case "close":
          callVoid(client::close, async::close);
          return "closed";
        default:
          return executeOnLock(operand(0));
      }
    }

    LockHandle acquire(String key) throws Exception {
      AsyncClient async = client.async();
      LockOptions settings = lockOptions();

      switch (verb) {
        case "acquire_all":
          String[] encodedKeys = positional.get(0).split(",");
          List<String> keys = Arrays.stream(encodedKeys).map(Driver::decode).toList();
          return callInterruptibly(
              () -> client.lockAll(keys, settings), () -> async.lockAll(keys, settings));
        case "attach":
          long token = Long.parseUnsignedLong(operand(1));
          return call(
              () -> client.attach(key, token, settings), () -> async.attach(key, token, settings));
        case "campaign":
          Election election = client.election(key);
          String value = operand(1);
          return callInterruptibly(
              () -> election.campaign(value, settings),
              () -> election.campaignAsync(value, settings));
        case "enter_scope":
          // In the blocking API, a scope is a lock that exit_scope closes.
          return callInterruptibly(() -> client.lock(key, settings), () -> withLock(key, settings));
        default:
          return callInterruptibly(
              () -> client.lock(key, settings), () -> async.lock(key, settings));
      }
    }

    Optional<LockHandle> tryAcquire(String key) throws Exception {
      AsyncClient async = client.async();
      LockOptions settings = lockOptions();
      return call(() -> client.tryLock(key, settings), () -> async.tryLock(key, settings));
    }

    /** Like {@link #execute}, for a command on the lock that operation {@code owner} acquired. */
    String executeOnLock(String owner) throws Exception {
      LockHandle lock = locks.get(owner);

      switch (verb) {
        case "check":
          lock.check();
          return "passed";
        case "fence":
          lock.fenceSql("sqlite");
          return "passed";
        case "detach":
          return "token " + lock.detach();
        case "token":
          return "token " + lock.tokenFor(operand(1));
        case "release":
          return "released " + call(lock::release, lock::releaseAsync);
        case "renew":
          renew(lock);
          return "renewed";
        case "wait_lost":
          Optional<LostReason> reason = callInterruptibly(lock::waitLost, lock::waitLostAsync);
          return "ended " + reason.map(Driver::describe).orElse("released");
        case "remaining":
          return "remaining " + lock.remaining().toMillis();
        case "held":
          return "held " + lock.isHeld();
        case "exit_scope":
          callVoid(lock::close, scopes.getOrDefault(owner, lock::closeAsync));
          return "exited";
        case "fail_scope":
          try (lock) {
            throw new ScopeException();
          }
        default:
          return "unknown verb " + verb;
      }
    }

    void renew(LockHandle lock) throws Exception {
      if (options.containsKey("lease")) {
        Duration lease = millis(options.get("lease"));
        callVoid(() -> lock.renew(lease), () -> lock.renewAsync(lease));
      } else {
        callVoid(lock::renew, lock::renewAsync);
      }
    }

    /** Completes with the lock once the body of {@code withLock} runs. */
    CompletableFuture<LockHandle> withLock(String key, LockOptions settings) {
      var entered = new CompletableFuture<LockHandle>();
      var body = new CompletableFuture<Void>();
      CompletableFuture<Void> scope =
          client
              .async()
              .withLock(
                  key,
                  settings,
                  lock -> {
                    entered.complete(lock);
                    return body;
                  });

      scope.whenComplete((done, failure) -> {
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

    /** Stores a lock for later commands, and returns the text to report. */
    String granted(LockHandle lock) {
      locks.put(name, lock);
      return "granted " + encode(lock.key()) + " " + lock.token();
    }

    FairlockClient.Builder builder() {
      String servers = options.get("servers");
      FairlockClient.Builder builder = FairlockClient.builder().servers(servers.split(","));
      options.forEach((option, value) -> {
        switch (option) {
          case "url_prefix" -> builder.servers(value + servers);
          case "namespace" -> builder.namespace(value);
          case "name" -> builder.name(decode(value));
          case "secret" -> builder.secret(decode(value));
          case "ca_file" -> builder.caFile(Path.of(value));
          case "connect_timeout" -> builder.connectTimeout(millis(value));
          case "retry_for" -> builder.retryFor(millis(value));
          case "log" -> reportWarnings(builder, value);
          case "follow_redirects" ->
              builder.followRedirects(
                  FairlockClient.Redirect.valueOf(value.toUpperCase(Locale.ROOT)));
          default -> {}
        }
      });
      return builder;
    }

    void reportWarnings(FairlockClient.Builder builder, String key) {
      builder.onLog(record -> {
        if (key.equals(record.key())) {
          output.accept("log " + record.event() + " " + record.message());
        }
      });
    }

    LockOptions lockOptions() {
      LockOptions settings =
          LockOptions.defaults()
              .onLost(reason -> reported.thenRun(() -> report("lost " + describe(reason))));
      if (positional.contains("keep_alive")) {
        settings = settings.keepAlive(true);
      }
      if (positional.contains("shared")) {
        settings = settings.shared();
      }

      for (Map.Entry<String, String> option : options.entrySet()) {
        String value = option.getValue();
        settings =
            switch (option.getKey()) {
              case "lease" -> settings.lease(millis(value));
              case "wait" -> settings.maxWait(millis(value));
              case "deadline" ->
                  settings.deadlineNanoTime(System.nanoTime() + millis(value).toNanos());
              case "min_hold" -> settings.minHold(millis(value));
              case "max_hold" -> settings.maxHold(millis(value));
              case "release_after_disconnect" -> settings.releaseAfterDisconnect(millis(value));
              case "limit" -> settings.limit(Integer.parseInt(value));
              case "value" -> settings.value(decode(value));
              case "weight" -> settings.weight(Integer.parseInt(value));
              default -> settings;
            };
      }
      return settings;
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
      if (c <= ' ' || c == '%' || c == DELETE) {
        encoded.append("%%%02X".formatted((int) c));
      } else {
        encoded.append(c);
      }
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

    return ERROR_KINDS.getOrDefault(error.getClass(), error.toString());
  }
}
