/** Configures fairlock in Spring Boot 4. */
@NullMarked
package io.fairlock.spring;

import org.jspecify.annotations.NullMarked;
