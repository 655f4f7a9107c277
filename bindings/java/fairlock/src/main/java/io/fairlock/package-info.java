/**
 * The fairlock client and embedded server.
 *
 * <pre>{@code
 * try (var client = FairlockClient.builder().servers("lock-a", "lock-b").build();
 *     var lock = client.lock("order:42")) {
 *   orders.update(42, lock.token());
 * }
 * }</pre>
 *
 * <p>All classes except the builders are thread-safe. Durations are rounded up to whole
 * milliseconds. The jar has the pages that this documentation cites in {@code META-INF/docs}.
 */
@NullMarked
package io.fairlock;

import org.jspecify.annotations.NullMarked;
