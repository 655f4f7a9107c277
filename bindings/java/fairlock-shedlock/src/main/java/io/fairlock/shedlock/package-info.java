/** Runs ShedLock's tasks under fairlock's locks. */
@NullMarked
package io.fairlock.shedlock;

import org.jspecify.annotations.NullMarked;
