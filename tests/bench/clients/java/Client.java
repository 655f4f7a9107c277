import io.fairlock.FairlockClient;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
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
final class Client {
  private static final String PREFIX = "bench:%06x".formatted(ProcessHandle.current().pid());
  // Starts at eight digits, so that all keys have 20 bytes.
  private static final AtomicLong NEXT_KEY = new AtomicLong(10_000_000);
  // How long a contender holds the key.
  private static final long HOLD_MILLIS = 1;
  // Curator has no default retry policy. These are the values of its introductory example.
  private static final int CURATOR_BACKOFF_MILLIS = 1000;
  private static final int CURATOR_RETRIES = 3;

  private interface Locker {
    /** Acquires a key, and returns the action that releases it. */
    AutoCloseable lock(String key) throws Exception;
  }

  private interface Step {
    /** Runs one step of a workload, and returns the nanoseconds to report for it. */
    long run() throws Exception;
  }

  public static void main(String[] arguments) throws Exception {
    String library = arguments[0];
    String address = arguments[1];

    // The libraries' threads would keep the JVM alive, and the harness waiting for a reply.
    Thread.currentThread()
        .setUncaughtExceptionHandler((thread, failure) -> {
          failure.printStackTrace();
          System.exit(1);
        });

    List<Locker> clients = new ArrayList<>();
    ExecutorService threads = Executors.newCachedThreadPool();
    var input = new Scanner(System.in);
    while (input.hasNext()) {
      String workload = input.next();
      int tasks = Integer.parseInt(input.next());
      double seconds = Double.parseDouble(input.next());

      // Redisson queues the threads of one client locally, so contenders must not share one.
      boolean contend = workload.equals("contend");
      int clientsNeeded = contend ? tasks : 1;
      while (clients.size() < clientsNeeded) {
        clients.add(connect(library, address));
      }

      List<Step> steps = new ArrayList<>();
      for (int task = 0; task < tasks; task++) {
        Locker client = clients.get(contend ? task : 0);
        steps.add(() -> contend ? contend(client) : pair(client));
      }
      measure(threads, steps, seconds);
    }

    // Returning would not stop the other threads.
    System.exit(0);
  }

  /** Repeats each step on its own thread, and prints the elapsed time and all the results. */
  private static void measure(ExecutorService threads, List<Step> steps, double seconds)
      throws Exception {
    long start = System.nanoTime();
    long end = start + (long) (seconds * 1e9);
    List<Callable<LongStream>> tasks = new ArrayList<>();
    for (Step step : steps) {
      tasks.add(() -> repeatUntil(end, step));
    }
    var results = threads.invokeAll(tasks);
    System.out.println((System.nanoTime() - start) / 1e9);

    // Java formats arrays and lists of numbers as JSON does.
    List<String> lists = new ArrayList<>();
    for (var result : results) {
      lists.add(Arrays.toString(result.get().toArray()));
    }
    System.out.println(lists);
  }

  /** Runs the step at least once, and returns its results in microseconds. */
  private static LongStream repeatUntil(long end, Step step) throws Exception {
    var micros = LongStream.builder();
    do {
      long nanos = step.run();
      micros.add(TimeUnit.NANOSECONDS.toMicros(nanos));
    } while (System.nanoTime() - end < 0);
    return micros.build();
  }

  private static long pair(Locker client) throws Exception {
    long start = System.nanoTime();
    String key = PREFIX + NEXT_KEY.incrementAndGet();
    client.lock(key).close();
    return System.nanoTime() - start;
  }

  @SuppressWarnings("try")
  private static long contend(Locker client) throws Exception {
    long start = System.nanoTime();
    try (var held = client.lock("contended")) {
      long wait = System.nanoTime() - start;
      Thread.sleep(HOLD_MILLIS);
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

  /**
   * Ignores the key, and so does not support {@code contend}. Each thread reuses one path, because
   * a new one costs extra requests to create its parent.
   */
  private static Locker curator(String address) {
    var retry = new ExponentialBackoffRetry(CURATOR_BACKOFF_MILLIS, CURATOR_RETRIES);
    var client = CuratorFrameworkFactory.newClient(address, retry);
    client.start();

    return key -> {
      var mutex = new InterProcessMutex(client, "/" + Thread.currentThread().getName());
      mutex.acquire();
      return mutex::release;
    };
  }
}
