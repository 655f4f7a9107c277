/**
 * Configures fairlock in Spring Boot 4.
 *
 * <p>The client logs a warning when it acquires a lock inside a transaction. The warning appears
 * once for each line that locks, and at most 100 times. Callers of a utility that locks share its
 * line, unless their transactions have different names. If a warning points to a utility, check all
 * of its callers.
 *
 * <p>{@link io.fairlock.spring.Locked} describes the limitations in after-commit listeners and
 * RabbitMQ transactions.
 */
@NullMarked
package io.fairlock.spring;

import org.jspecify.annotations.NullMarked;
