package bank;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.scheduling.annotation.EnableAsync;

@EnableAsync
@SpringBootApplication
class Bank {
  public static void main(String[] args) {
    try (var context = SpringApplication.run(Bank.class, args)) {
      System.out.println("balance: " + context.getBean(Deposits.class).deposit(1, 10));
    }
  }
}
