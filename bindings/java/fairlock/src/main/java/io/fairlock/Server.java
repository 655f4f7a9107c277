package io.fairlock;

import java.nio.file.Path;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * A server that is embedded in this JVM. It runs on native threads until it is closed, and does not
 * keep the JVM alive. Raft mode is available only in the {@code fairlock} command.
 *
 * <pre>{@code
 * try (var server = Server.builder().start();
 *     var client = FairlockClient.builder().servers(server.address()).build()) {
 *   client.lock("job").close();
 * }
 * }</pre>
 */
public final class Server implements AutoCloseable {
  private final long number;
  private final String address;

  private Server(Value started) {
    number = started.field("server").number();
    address = started.field("address").text();
  }

  /** Returns a builder for configuring a server. */
  public static Builder builder() {
    return new Builder();
  }

  /**
   * Reserves a local address for a server that this JVM starts later. Use it to build the peer list
   * of a test cluster.
   *
   * @throws ServerException if no port is free
   */
  public static String freeAddress() {
    NativeLibrary.load();
    return new Request("server.free_address").call().text();
  }

  /** Returns the listening address as {@code host:port}, with the actual port. */
  public String address() {
    return address;
  }

  /**
   * Shuts down gracefully, handing off to a standby if there is one. This is idempotent.
   *
   * @throws ServerException if the server had failed
   */
  @Override
  public void close() {
    Call.of(new Request("server.stop").add("server", number)).join();
  }

  /**
   * Simulates a crash: stops without a handoff and without notifying clients.
   *
   * @throws ServerException if the server had failed
   */
  public void kill() {
    Call.of(new Request("server.kill").add("server", number)).join();
  }

  @Override
  public String toString() {
    return "Server[address=" + address + "]";
  }

  /** Configures and starts a {@link Server}. Values are validated when the server starts. */
  public static final class Builder {
    private final Map<String, Bytes> settings = new LinkedHashMap<>();

    private Builder() {}

    /**
     * Sets the address to listen on. Default: the cluster node's address, or a free port on
     * 127.0.0.1.
     */
    public Builder listen(String address) {
      return set("listen", address);
    }

    /** Stores the locks in a directory, so that they survive a restart. */
    public Builder dataDir(Path directory) {
      return set("data_dir", directory.toString());
    }

    /**
     * Makes the server a node of a cluster. See "Clustering" in docs/semantics.md.
     *
     * @param peers all nodes, highest priority first; the same on every node
     * @param node this node's entry in {@code peers}, and by default the address to listen on
     */
    public Builder cluster(List<String> peers, String node) {
      return set("peers", String.join(",", peers)).set("node", node);
    }

    /**
     * Sets any setting of docs/configuration.md, as in {@code set("max_lease", "5m")}. An embedded
     * server ignores those for logging and the admin page.
     */
    public Builder set(String name, String value) {
      settings.put(name, Bytes.of(value));
      return this;
    }

    /**
     * Starts the server. Returns once it serves requests or, in a cluster, accepts connections.
     *
     * @throws IllegalArgumentException if a setting is unknown or invalid
     * @throws ServerException if the server cannot start
     */
    public Server start() {
      NativeLibrary.load();
      Request request = new Request("server.start").add("settings", settings);
      return new Call<>(request, Server::new).join();
    }
  }
}
