package io.fairlock;

import java.time.Duration;
import org.jspecify.annotations.Nullable;

/**
 * A request in the queue of a key.
 *
 * @param position its position, starting at 1
 * @param waited the time since it joined the queue
 * @param mode how it requests the key
 * @param limit the limit with which permits were requested, or null for a lock
 * @param weight the number of permits, or 1 for a lock
 * @param user the waiter's authenticated user
 * @param name the waiter's client name
 * @param address the waiter's network address
 */
public record Waiter(
    long position,
    Duration waited,
    Mode mode,
    @Nullable Long limit,
    long weight,
    @Nullable String user,
    @Nullable String name,
    String address) {

  static Waiter read(Value record) {
    return new Waiter(
        record.field("position").number(),
        record.field("waited").duration(),
        record.field("mode").constant(Mode.class),
        record.field("limit").optional(Value::number),
        record.field("weight").number(),
        record.field("user").optional(Value::text),
        record.field("name").optional(Value::text),
        record.field("address").text());
  }
}
