package io.fairlock.spring;

import io.fairlock.FairlockClient;

/**
 * A bean that changes the client's builder after the {@code fairlock.*} properties were applied.
 *
 * <pre>{@code
 * FairlockClientCustomizer customizer = builder -> builder.secret(vault.read("fairlock"));
 * }</pre>
 */
@FunctionalInterface
public interface FairlockClientCustomizer {
  /** Changes {@code builder}. */
  void customize(FairlockClient.Builder builder);
}
