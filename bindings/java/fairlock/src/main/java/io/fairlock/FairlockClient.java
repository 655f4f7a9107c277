package io.fairlock;

import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * A client of a fairlock server or cluster. It connects and reconnects in the background, and all
 * threads can share it. See "Clients" in docs/semantics.md.
 *
 * <pre>{@code
 * try (var client = FairlockClient.builder().servers("lock-a", "lock-b").build();
 *     var lock = client.lock("order:42")) {
 *   orders.update(42, lock.token());
 * }
 * }</pre>
 *
 * <p>A key has 1 to 512 bytes in UTF-8. Any call can throw {@link IllegalArgumentException}, {@link
 * ConnectionFailedException}, {@link RefusedException} or {@link ClientClosedException}.
 *
 * <p>Calls that wait in a queue respond to an interrupt. Other calls complete, and leave the
 * thread's interrupt flag set. A call parks its thread: it neither pins a virtual thread nor runs
 * other tasks of a {@link java.util.concurrent.ForkJoinPool}. {@link #async} has the same calls
 * with futures.
 */
public final class FairlockClient implements AutoCloseable {
  private final Calls calls;
  private final AsyncClient async;
  private final List<String> servers;

  private FairlockClient(Calls calls, List<String> servers) {
    this.calls = calls;
    this.servers = servers;
    async = new AsyncClient(calls);
  }

  /** Returns a builder for configuring a client. */
  public static Builder builder() {
    return new Builder();
  }

  /** Returns the asynchronous form of this client. */
  public AsyncClient async() {
    return async;
  }

  /** Returns the configured addresses, as {@code host:port}. */
  public List<String> servers() {
    return servers;
  }

  /**
   * Returns a {@link java.util.concurrent.locks.Lock} for {@code key}, without contacting a server.
   * The lock is exclusive, and its lease of 30 s is renewed until it is unlocked.
   */
  public FencedLock reentrantLock(String key) {
    return reentrantLock(key, LockOptions.defaults());
  }

  /** Like {@link #reentrantLock(String)}, with options, which must not limit the wait. */
  public FencedLock reentrantLock(String key, LockOptions options) {
    return new FencedLock(calls, Bytes.of(key), options);
  }

  /** Returns the shared and the exclusive lock of {@code key}, without contacting a server. */
  public FencedReadWriteLock readWriteLock(String key) {
    return readWriteLock(key, LockOptions.defaults());
  }

  /** Like {@link #readWriteLock(String)}, with options, which must set no wait limit or mode. */
  public FencedReadWriteLock readWriteLock(String key, LockOptions options) {
    if (!options.grantMode().equals(LockOptions.EXCLUSIVE)) {
      throw new IllegalArgumentException(
          "shared, limit and weight do not apply to a read-write lock, got " + options);
    }
    return new FencedReadWriteLock(
        reentrantLock(key, options.shared()), reentrantLock(key, options));
  }

  /** Returns the leader election on {@code key}, without contacting a server. */
  public Election election(String key) {
    return new Election(calls, Bytes.of(key));
  }

  /**
   * Waits for {@code key} in FIFO order, and returns its lock for a try-with-resources statement.
   * The lock is renewed until it is closed, even if the client closes first. It is not reentrant.
   * See "Scopes" in docs/semantics.md.
   *
   * <pre>{@code
   * try (LockHandle lock = client.lock("order:42")) {
   *   orders.update(42, lock.token());
   * }
   * }</pre>
   *
   * @throws InterruptedException if the thread is interrupted, which removes the request from the
   *     queue and undoes a grant that is in flight
   */
  public LockHandle lock(String key) throws InterruptedException {
    return lock(key, LockOptions.defaults());
  }

  /**
   * Like {@link #lock(String)}, with options.
   *
   * @throws WaitTimeoutException if the wait limit or deadline passes first
   */
  public LockHandle lock(String key, LockOptions options) throws InterruptedException {
    return calls.lock(Bytes.of(key), options).await();
  }

  /**
   * Like {@link #lock(String)}, but returns nothing instead of waiting in the queue. A wait limit
   * in the options is an error.
   *
   * <pre>{@code
   * client.tryLock("report").ifPresent(lock -> {
   *   try (lock) {
   *     buildReport();
   *   }
   * });
   * }</pre>
   */
  public Optional<LockHandle> tryLock(String key) {
    return tryLock(key, LockOptions.defaults());
  }

  /** Like {@link #tryLock(String)}, with options. */
  public Optional<LockHandle> tryLock(String key, LockOptions options) {
    return calls.tryLock(Bytes.of(key), options).join();
  }

  /**
   * Like {@link #lock(String)}, for a set of 1 to 1,024 keys. They are acquired in sorted order
   * within one wait, so sets cannot deadlock with each other. Losing one key loses the set. See
   * "Lock sets" in docs/semantics.md.
   */
  public LockHandle lockAll(Collection<String> keys) throws InterruptedException {
    return lockAll(keys, LockOptions.defaults());
  }

  /**
   * Like {@link #lockAll(Collection)}, with options.
   *
   * @throws WaitTimeoutException if the wait limit or deadline passes first
   */
  public LockHandle lockAll(Collection<String> keys, LockOptions options)
      throws InterruptedException {
    return calls.lockAll(Calls.keys(keys), options).await();
  }

  /** Like {@link #lockAll(Collection)}, but returns nothing instead of waiting in a queue. */
  public Optional<LockHandle> tryLockAll(Collection<String> keys) {
    return tryLockAll(keys, LockOptions.defaults());
  }

  /** Like {@link #tryLockAll(Collection)}, with options. */
  public Optional<LockHandle> tryLockAll(Collection<String> keys, LockOptions options) {
    return calls.tryLockAll(Calls.keys(keys), options).join();
  }

  /**
   * Takes over a lock that was detached, usually by another process, with a new lease and a new,
   * higher token. Only one attach of a token succeeds. See "Detach and attach" in
   * docs/semantics.md.
   *
   * @throws LockLostException if {@code token} no longer holds {@code key}
   */
  public LockHandle attach(String key, long token) {
    return attach(key, token, LockOptions.defaults());
  }

  /** Like {@link #attach(String, long)}, with options. */
  public LockHandle attach(String key, long token, LockOptions options) {
    return calls.attach(Bytes.of(key), token, options).join();
  }

  /**
   * Releases a lock by its token, even if another client acquired it. Returns false if {@code
   * token} does not hold {@code key}.
   *
   * @throws ReleaseUnconfirmedException if no server confirms the release within 5 s
   */
  public boolean release(String key, long token) {
    return calls.release(Bytes.of(key), token).join();
  }

  /**
   * Renews a lock by its token, so that it expires no earlier than {@code lease} from now. Returns
   * false if {@code token} does not hold {@code key}.
   */
  public boolean renew(String key, long token, Duration lease) {
    return calls.renew(Bytes.of(key), token, lease).join();
  }

  /**
   * Evicts all current grants of {@code key}. Returns false if there are none. Each holder loses
   * its lock, but the key stays held until the holder releases it or its lease ends. See "Eviction"
   * in docs/semantics.md.
   */
  public boolean evict(String key) {
    return calls.evict(Bytes.of(key)).join();
  }

  /** Like {@link #evict(String)}, but evicts only the grant that has {@code token}. */
  public boolean evict(String key, long token) {
    return calls.evict(Bytes.of(key), token).join();
  }

  /**
   * Releases all current grants of {@code key}, ignoring their minimum hold. Returns false if there
   * are none. The server notifies the holders, but does not wait for them to stop.
   */
  public boolean forceRelease(String key) {
    return calls.forceRelease(Bytes.of(key)).join();
  }

  /**
   * Returns whether any client holds {@code key}. The answer can be out of date when it arrives.
   */
  public boolean locked(String key) {
    return calls.locked(Bytes.of(key)).join();
  }

  /** Returns one holder of {@code key} and the number of waiters. See {@link KeyState}. */
  public KeyState inspect(String key) {
    return calls.inspect(Bytes.of(key)).join();
  }

  /** Returns the first 1,000 holders of {@code key}, and the total number of holders. */
  public Holders holders(String key) {
    return holders(key, Calls.DEFAULT_ROWS);
  }

  /** Like {@link #holders(String)}, for the first {@code limit} holders. */
  public Holders holders(String key, int limit) {
    return calls.holders(Bytes.of(key), limit).join();
  }

  /** Returns the first 1,000 waiters for {@code key}, and the length of the queue. */
  public Waiters waiters(String key) {
    return waiters(key, Calls.DEFAULT_ROWS);
  }

  /** Like {@link #waiters(String)}, for the first {@code limit} waiters. */
  public Waiters waiters(String key, int limit) {
    return calls.waiters(Bytes.of(key), limit).join();
  }

  /** Lists the first 1,000 held locks whose keys start with {@code prefix}. */
  public LockPage locks(String prefix) {
    return locks(prefix, null, Calls.DEFAULT_ROWS);
  }

  /**
   * Lists up to {@code limit} held locks whose keys start with {@code prefix}.
   *
   * @param after the {@link LockPage#next} of the previous page, or null for the first page
   */
  public LockPage locks(String prefix, @Nullable String after, int limit) {
    return calls.locks(Bytes.of(prefix), after, limit).join();
  }

  /** Returns the status of the node that serves this client. */
  public Status status() {
    return calls.status().join();
  }

  /**
   * Waits for the first connection, so that a wrong address or secret is found at startup. Other
   * calls do not need this.
   */
  public void connected() {
    calls.connected().join();
  }

  /**
   * Closes the client. Pending and later calls fail with {@link ClientClosedException}. Held locks
   * stay held and usable until they are released. Each leadership is reported as lost, with {@link
   * LostReason#CLOSED}. This method waits a second for the leaders to resign and for releases in
   * flight, or up to 5 s while their confirmations keep arriving. It is idempotent. See "Clients"
   * in docs/semantics.md.
   */
  @Override
  public void close() {
    calls.close().join();
  }

  @Override
  public String toString() {
    return "FairlockClient[servers=" + servers + "]";
  }

  /** Which redirects a client follows. */
  public enum Redirect {
    /** Redirects to any address. */
    ANY,
    /** Only redirects to the configured servers. */
    LISTED
  }

  /** Configures a {@link FairlockClient}. See "Configuration and logging" in docs/semantics.md. */
  public static final class Builder {
    private final Map<String, Object> options = new HashMap<>();
    private Consumer<LogRecord> onLog = record -> {};
    private boolean logLocks;
    private Runnable beforeAcquire = () -> {};
    private @Nullable AcquireTracer tracer;

    private Builder() {}

    /**
     * Sets the servers as {@code host[:port]}, in any order. The port defaults to 7420.
     * Alternatively, give one URL: {@code fairlock://[user:password@]a:7420,b:7420}, or {@code
     * fairlocks://} for TLS. Default: {@code FAIRLOCK_SERVERS}, or 127.0.0.1:7420.
     */
    public Builder servers(String... servers) {
      return servers(List.of(servers));
    }

    /** See {@link #servers(String...)}. */
    public Builder servers(List<String> servers) {
      return set("servers", Bytes.of(String.join(",", servers)));
    }

    /**
     * Identifies this client in lock listings, in 1 to 128 bytes. Default: the host name and
     * process ID.
     */
    public Builder name(String name) {
      return set("name", Bytes.of(name));
    }

    /** Sets a literal prefix for all keys. Results omit it. Default: {@code FAIRLOCK_NAMESPACE}. */
    public Builder namespace(String namespace) {
      return set("namespace", Bytes.of(namespace));
    }

    /**
     * Sets the shared secret, or {@code user:password}, for authentication. Default: {@code
     * FAIRLOCK_SECRET}.
     */
    public Builder secret(String secret) {
      return set("secret", Bytes.of(secret));
    }

    /**
     * Sets a file whose first line is the secret. It is read for each new connection. Default:
     * {@code FAIRLOCK_SECRET_FILE}.
     */
    public Builder secretFile(Path file) {
      return set("secretFile", Bytes.of(file.toString()));
    }

    /** Sets the timeout of one connection attempt. Default: 3 s. */
    public Builder connectTimeout(Duration duration) {
      return set("connectTimeout", Request.nanos("connectTimeout", duration));
    }

    /**
     * Sets how long a call retries while it reaches no active node. A call always makes one attempt
     * per connection. With zero, it makes no further attempts. Default: 3 s.
     */
    public Builder retryFor(Duration duration) {
      return set("retryFor", Request.nanos("retryFor", duration));
    }

    /** Sets which redirects to follow. Default: {@link Redirect#ANY}. */
    public Builder followRedirects(Redirect policy) {
      return set("followRedirects", Bytes.of(policy.name()));
    }

    /**
     * Turns TLS on or off. It uses PEM files or the operating system's trust store, not the JVM's
     * key stores. Default: {@code FAIRLOCK_TLS}, or on if another TLS option is set.
     */
    public Builder tls(boolean enabled) {
      return set("tls", enabled);
    }

    /**
     * Sets a PEM file with the trusted CAs. Default: {@code FAIRLOCK_CA_FILE}, or the operating
     * system's trust store.
     */
    public Builder caFile(Path file) {
      return set("caFile", Bytes.of(file.toString()));
    }

    /**
     * Sets a PEM file with the client certificate for mutual TLS. Changed files are read again for
     * new connections. Default: {@code FAIRLOCK_CERT_FILE}.
     */
    public Builder certFile(Path file) {
      return set("certFile", Bytes.of(file.toString()));
    }

    /**
     * Sets a PEM file with the unencrypted private key of the certificate. Default: {@code
     * FAIRLOCK_KEY_FILE}.
     */
    public Builder keyFile(Path file) {
      return set("keyFile", Bytes.of(file.toString()));
    }

    /**
     * Sets the name to verify in server certificates. Default: {@code FAIRLOCK_SERVER_NAME}, or the
     * host name.
     */
    public Builder serverName(String serverName) {
      return set("serverName", Bytes.of(serverName));
    }

    /**
     * Adds a listener for log records, which also go to the {@link System.Logger} {@code
     * io.fairlock}. One thread logs for all clients. If it falls behind, records are dropped and
     * counted in a {@code log_dropped} record.
     */
    public Builder onLog(Consumer<LogRecord> listener) {
      onLog = onLog.andThen(listener);
      return this;
    }

    /**
     * Enables the {@code acquire} and {@code release} records, with their wait and hold times. They
     * are also enabled while the logger's level is {@code DEBUG}. Default: false.
     */
    public Builder logLocks(boolean enabled) {
      logLocks = enabled;
      return this;
    }

    /**
     * Adds a hook that runs on the calling thread before each request for a lock, so that a
     * framework can inspect the thread's state. Re-entering a lock is not a request.
     */
    public Builder beforeAcquire(Runnable hook) {
      Runnable earlier = beforeAcquire;
      beforeAcquire =
          () -> {
            earlier.run();
            hook.run();
          };
      return this;
    }

    /** Sets the tracer, which observes the start and the end of each acquire. Default: none. */
    public Builder tracer(AcquireTracer tracer) {
      this.tracer = Objects.requireNonNull(tracer);
      return this;
    }

    /**
     * Creates the client, without waiting for a connection.
     *
     * <p>The first client loads the native library. It is extracted to the directory in the system
     * property {@code fairlock.native.dir}, by default the temporary directory, and deleted once it
     * is loaded. The property {@code fairlock.native.path} names a file to load instead.
     *
     * @throws IllegalArgumentException if an option is invalid
     * @throws FairlockException if the native library cannot be loaded
     */
    public FairlockClient build() {
      NativeLibrary.load();

      // Creating the cleaner starts a thread, which can fail. Do that before the native client
      // exists, because nothing would free the client after such a failure.
      Threads.cleaner();

      Value created = new Request("client.new").add("options", options).call();
      var log = new ClientLog(created.field("log").number(), onLog, logLocks);
      var calls = new Calls(created.field("client").number(), log, beforeAcquire, tracer);
      log.follow();

      return new FairlockClient(calls, created.field("servers").list(Value::text));
    }

    private Builder set(String name, Object value) {
      options.put(name, value);
      return this;
    }
  }
}
