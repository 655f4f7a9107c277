package boot3;

import io.fairlock.FairlockClient;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.integration.support.locks.LockRegistry;

@Configuration
class LockConfiguration {
  @Bean
  FairlockClient fairlockClient(@Value("${fairlock.servers}") String servers) {
    return FairlockClient.builder().servers(servers).build();
  }

  @Bean // Only for Spring Integration.
  LockRegistry lockRegistry(FairlockClient client) {
    return key -> client.reentrantLock(key.toString());
  }
}
