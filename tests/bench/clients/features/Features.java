import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockOptions;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Repeats the features of the Java client, or of Redisson if the URL is that of a Redis server.
 * tests/bench/interfaces.py describes the commands.
 */
final class Features {
  private static final String FREE = "free";
  private static final String BUSY = "busy";
  private static final int PERMITS = 4;
  // The same as fairlock's default.
  private static final long LEASE_SECONDS = 30;

  private interface Library {
    void run(String feature, List<String> keys) throws InterruptedException;

    /** Acquires a key with automatic renewal, and returns a test of whether it is still held. */
    BooleanSupplier keep(String key) throws InterruptedException;
  }

  private record Fairlock(String url, FairlockClient client) implements Library {
    Fairlock(String url) {
      this(url, FairlockClient.builder().servers(url).build());
    }

    @Override
    public void run(String feature, List<String> keys) throws InterruptedException {
      int size = keys.size();
      switch (feature) {
        case "lock" -> client.lock(FREE).close();
        case "try" -> client.tryLock(FREE).orElseThrow().close();
        case "refused" -> expect(client.tryLock(BUSY).isEmpty());
        case "shared" -> client.lock(FREE, LockOptions.defaults().shared()).close();
        case "permit" -> client.lock(FREE, LockOptions.defaults().limit(PERMITS)).close();
        case "campaign" -> client.election(FREE).campaign("value").close();
        case "leader" -> expect(client.election(BUSY).leader().isPresent());
        case "inspect" -> expect(client.inspect(BUSY).isHeld());
        case "set" -> client.lockAll(keys).close();
        case "observe" -> {
          var election = client.election(FREE);
          var observer = election.observe();
          expect(observer.next().isEmpty());
          try (var _ = election.campaign("value")) {
            expect(observer.next().isPresent());
          }
        }
        case "renew" -> {
          try (var lock = client.lock(FREE)) {
            lock.renew();
          }
        }
        case "attach" -> {
          long token = client.lock(FREE).detach();
          client.attach(FREE, token).close();
        }
        case "evict" -> {
          long token = client.lock(FREE).detach();
          expect(client.evict(FREE));
          client.release(FREE, token);
        }
        case "force" -> {
          client.lock(FREE).detach();
          expect(client.forceRelease(FREE));
        }
        case "connect" -> {
          try (var newClient = FairlockClient.builder().servers(url).build()) {
            newClient.lock(FREE).close();
          }
        }
        case "nested" -> {
          List<LockHandle> locks = new ArrayList<>();
          for (String key : keys) {
            locks.add(client.lock(key));
          }
          locks.reversed().forEach(LockHandle::close);
        }
        case "list" -> {
          var page = client.locks("listed:" + size + ":", null, size);
          expect(page.locks().size() == size);
        }
        case "holders" -> {
          var holders = client.holders("readers:" + size, size);
          expect(holders.first().size() == size);
        }
        default -> throw new IllegalArgumentException(feature);
      }
    }

    @Override
    public BooleanSupplier keep(String key) throws InterruptedException {
      return client.lock(key)::isHeld;
    }
  }

  private record Redis(RedissonClient client) implements Library {
    static Redis connect(String url) {
      var config = new Config();
      config.useSingleServer().setAddress(url);
      var client = Redisson.create(config);

      client.getPermitExpirableSemaphore("permits").trySetPermits(PERMITS);
      // The lock is reentrant, so it must belong to another thread. No thread has a negative ID.
      // The attempt fails if a client for another URL of this server has already succeeded.
      client.getLock(BUSY).tryLockAsync(0, 1, TimeUnit.HOURS, -1).toCompletableFuture().join();
      return new Redis(client);
    }

    @Override
    public void run(String feature, List<String> keys) throws InterruptedException {
      switch (feature) {
        case "lock" -> pair(client.getLock(FREE));
        case "try" -> {
          RLock lock = client.getLock(FREE);
          expect(lock.tryLock());
          lock.unlock();
        }
        case "refused" -> expect(!client.getLock(BUSY).tryLock());
        case "shared" -> pair(client.getReadWriteLock(FREE).readLock());
        case "permit" -> {
          var semaphore = client.getPermitExpirableSemaphore("permits");
          String permit = semaphore.acquire(LEASE_SECONDS, TimeUnit.SECONDS);
          semaphore.release(permit);
        }
        case "inspect" -> expect(client.getLock(BUSY).isLocked());
        case "set" -> {
          RLock[] locks = keys.stream().map(client::getLock).toArray(RLock[]::new);
          pair(client.getMultiLock(locks));
        }
        default -> throw new IllegalArgumentException(feature);
      }
    }

    @Override
    public BooleanSupplier keep(String key) {
      RLock lock = client.getLock(key);
      lock.lock();
      return lock::isHeldByCurrentThread;
    }

    private static void pair(RLock lock) {
      lock.lock();
      lock.unlock();
    }
  }

  static void main() {
    try {
      executeCommands();
    } catch (Exception failure) {
      failure.printStackTrace();
    }
    // Redisson's threads would keep the JVM alive, and the harness waiting for a reply.
    System.exit(0);
  }

  private static void executeCommands() throws InterruptedException {
    Map<String, Library> libraries = new HashMap<>();
    List<BooleanSupplier> held = new ArrayList<>();

    for (String line = IO.readln(); line != null; line = IO.readln()) {
      String[] words = line.split(" ");
      Library library = libraries.computeIfAbsent(words[0], Features::connect);
      String feature = words[1];
      int size = Integer.parseInt(words[2]);
      long nanos = (long) (Double.parseDouble(words[3]) * 1e9);

      switch (feature) {
        case "hold" -> {
          held = hold(library, size, nanos);
          IO.println(held.size());
        }
        case "held" -> IO.println(held.stream().filter(BooleanSupplier::getAsBoolean).count());
        default -> IO.println(repeat(library, feature, size, nanos));
      }
    }
  }

  private static Library connect(String url) {
    return url.startsWith("redis://") ? Redis.connect(url) : new Fairlock(url);
  }

  private static int repeat(Library library, String feature, int size, long nanos)
      throws InterruptedException {
    List<String> keys = IntStream.range(0, size).mapToObj(number -> "key:" + number).toList();
    long start = System.nanoTime();
    int count = 0;
    do {
      library.run(feature, keys);
      count++;
    } while (System.nanoTime() - start < nanos);
    return count;
  }

  private static List<BooleanSupplier> hold(Library library, int size, long nanos)
      throws InterruptedException {
    String prefix = "held:" + ProcessHandle.current().pid() + ":";
    long start = System.nanoTime();
    List<BooleanSupplier> locks = new ArrayList<>();
    for (int number = 0; number < size; number++) {
      LockSupport.parkNanos(start + nanos * number / size - System.nanoTime());
      locks.add(library.keep(prefix + number));
    }
    return locks;
  }

  private static void expect(boolean condition) {
    if (!condition) {
      throw new IllegalStateException("unexpected result");
    }
  }
}
