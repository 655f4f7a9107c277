package bank;

import static org.junit.jupiter.api.Assertions.assertEquals;

import io.fairlock.Server;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;
import org.springframework.test.context.jdbc.Sql;

@SpringBootTest(properties = {"fairlock.ca-file=", "fairlock.secret-file="})
@Sql(statements = {"DELETE FROM fairlock_fence", "DELETE FROM accounts"})
@Sql(statements = "INSERT INTO accounts VALUES (1, 0)")
class BankTest {
  static final Server server = Server.builder().start();

  @DynamicPropertySource
  static void configure(DynamicPropertyRegistry properties) {
    properties.add("fairlock.servers", server::address);
  }

  @Test
  void depositsAddUp(@Autowired Deposits deposits) {
    deposits.deposit(1, 10);
    assertEquals(15, deposits.deposit(1, 5));
  }
}
