import io.fairlock.FairlockClient;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.Lock;
import java.util.function.Function;
import java.util.stream.LongStream;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The Java benchmark client. tests/bench/workers.py describes its commands and replies. */
@SuppressWarnings("try")
final class Client {
  private static final String PREFIX = "bench:%06x".formatted(ProcessHandle.current().pid());
  // Starts at eight digits, so that all keys have 20 bytes.
  private static final AtomicLong NEXT_KEY = new AtomicLong(10_000_000);

  private interface Locker {
    /** Acquires a key, and returns the action that releases it. */
    AutoCloseable lock(String key) throws Exception;
  }

  public static void main(String[] arguments) throws Exception {
    // The libraries' threads would keep the JVM alive, and the harness waiting for a reply.
    Thread.currentThread()
        .setUncaughtExceptionHandler(
            (thread, failure) -> {
              failure.printStackTrace();
              System.exit(1);
            });

    List<Locker> clients = new ArrayList<>();
    ExecutorService threads = Executors.newCachedThreadPool();
    for (var input = new Scanner(System.in); input.hasNext(); ) {
      boolean contend = input.next().equals("contend");
      int tasks = Integer.parseInt(input.next());
      double seconds = Double.parseDouble(input.next());

      // Redisson queues the threads of one client locally, so contenders must not share one.
      while (clients.size() < (contend ? tasks : 1)) {
        clients.add(connect(arguments[0], arguments[1]));
      }

      long start = System.nanoTime();
      List<Callable<LongStream>> work = new ArrayList<>();
      for (int task = 0; task < tasks; task++) {
        Locker client = clients.get(contend ? task : 0);
        work.add(
            () -> {
              var micros = LongStream.builder();
              do {
                micros.add((contend ? contend(client) : pair(client)) / 1000);
              } while (System.nanoTime() - start < seconds * 1e9);
              return micros.build();
            });
      }
      var results = threads.invokeAll(work);
      System.out.println((System.nanoTime() - start) / 1e9);

      List<String> lists = new ArrayList<>();
      for (var result : results) {
        lists.add(Arrays.toString(result.get().toArray()));
      }
      System.out.println(lists);
    }
    System.exit(0);
  }

  private static long pair(Locker client) throws Exception {
    long start = System.nanoTime();
    client.lock(PREFIX + NEXT_KEY.incrementAndGet()).close();
    return System.nanoTime() - start;
  }

  private static long contend(Locker client) throws Exception {
    long start = System.nanoTime();
    try (var held = client.lock("contended")) {
      long wait = System.nanoTime() - start;
      Thread.sleep(1);
      return wait;
    }
  }

  private static Locker connect(String library, String address) {
    return switch (library) {
      case "fairlock" -> locker(FairlockClient.builder().servers(address).build()::reentrantLock);
      case "redisson" -> locker(redisson(address)::getLock);
      case "redisson-fair" -> locker(redisson(address)::getFairLock);
      case "curator" -> curator(address);
      default -> throw new IllegalArgumentException(library);
    };
  }

  private static Locker locker(Function<String, Lock> locks) {
    return key -> {
      Lock lock = locks.apply(key);
      lock.lock();
      return lock::unlock;
    };
  }

  private static RedissonClient redisson(String address) {
    var config = new Config();
    config.useSingleServer().setAddress("redis://" + address);
    return Redisson.create(config);
  }

  /** Each thread reuses one path, because a new one costs extra requests to create its parent. */
  private static Locker curator(String address) {
    var client = CuratorFrameworkFactory.newClient(address, new ExponentialBackoffRetry(1000, 3));
    client.start();
    return key -> {
      var mutex = new InterProcessMutex(client, "/" + Thread.currentThread().getName());
      mutex.acquire();
      return mutex::release;
    };
  }
}
