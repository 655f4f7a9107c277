/** Configures fairlock in Spring Boot 3.5 or 4. */
@NullMarked
package io.fairlock.spring;

import org.jspecify.annotations.NullMarked;
