package io.fairlock.spring;

import io.fairlock.FairlockClient;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.jspecify.annotations.Nullable;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.PropertyMapper;

/**
 * The options of {@link FairlockClient.Builder}, which documents their defaults.
 *
 * @param servers Addresses of one cluster as host[:port], or one fairlock:// URL.
 * @param name Name that identifies this client in lock listings.
 * @param namespace Prefix for all keys.
 * @param secret Shared secret, or user:password, for authentication.
 * @param secretFile File whose first line is the secret.
 * @param connectTimeout Timeout of one connection attempt.
 * @param retryFor How long a call retries while it reaches no active node.
 * @param followRedirects Which redirects to follow.
 * @param tls Whether to use TLS.
 * @param caFile PEM file with the trusted CAs.
 * @param certFile PEM file with the client certificate.
 * @param keyFile PEM file with the private key of the certificate.
 * @param serverName Name to verify in server certificates.
 */
@ConfigurationProperties("fairlock")
record FairlockProperties(
    @Nullable List<String> servers,
    @Nullable String name,
    @Nullable String namespace,
    @Nullable String secret,
    @Nullable Path secretFile,
    @Nullable Duration connectTimeout,
    @Nullable Duration retryFor,
    FairlockClient.@Nullable Redirect followRedirects,
    @Nullable Boolean tls,
    @Nullable Path caFile,
    @Nullable Path certFile,
    @Nullable Path keyFile,
    @Nullable String serverName) {

  /** Sets the options that have a value. Empty counts as unset, as in {@code ${SECRET:}}. */
  void applyTo(FairlockClient.Builder builder) {
    PropertyMapper map = PropertyMapper.get();
    map.from(servers).whenNot(List::isEmpty).to(builder::servers);
    map.from(name).whenHasText().to(builder::name);
    map.from(namespace).whenHasText().to(builder::namespace);
    map.from(secret).whenHasText().to(builder::secret);
    map.from(secretFile).to(builder::secretFile);
    map.from(connectTimeout).to(builder::connectTimeout);
    map.from(retryFor).to(builder::retryFor);
    map.from(followRedirects).to(builder::followRedirects);
    map.from(tls).to(builder::tls);
    map.from(caFile).to(builder::caFile);
    map.from(certFile).to(builder::certFile);
    map.from(keyFile).to(builder::keyFile);
    map.from(serverName).whenHasText().to(builder::serverName);
  }

  /** Omits the values, because the secret and a URL contain credentials. */
  @Override
  public String toString() {
    return "FairlockProperties";
  }
}
