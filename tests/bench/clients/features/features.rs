//! Repeats the features of the Rust client. tests/bench/interfaces.py describes the commands.

use fairlock::{Client, Error, KeyState, Lock};
use std::collections::HashMap;
use std::time::{Duration, Instant};

const FREE: &str = "free";
const BUSY: &str = "busy";
const PERMITS: u32 = 4;

/// The arguments of one command.
struct Case<'a> {
    client: &'a Client,
    url: &'a str,
    size: u32,
    keys: Vec<String>,
}

async fn release(lock: Lock) -> Result<(), Error> {
    assert!(lock.release().await?, "a lock was not held");
    Ok(())
}

impl Case<'_> {
    async fn run(&self, feature: &str) -> Result<(), Error> {
        let client = self.client;
        match feature {
            "lock" => release(client.acquire(FREE).await?).await?,
            "try" => release(client.try_acquire(FREE).await?.expect("a free key")).await?,
            "refused" => assert!(client.try_acquire(BUSY).await?.is_none()),
            "shared" => release(client.acquire(FREE).shared().await?).await?,
            "permit" => release(client.acquire(FREE).limit(PERMITS).await?).await?,
            "campaign" => release(client.election(FREE).campaign("value").await?).await?,
            "leader" => assert!(client.election(BUSY).leader().await?.is_some()),
            "inspect" => assert!(matches!(client.inspect(BUSY).await?, KeyState::Held(_))),
            "set" => release(client.acquire_all(&self.keys).await?).await?,
            "observe" => {
                let election = client.election(FREE);
                let mut observer = election.observe();
                assert!(observer.recv().await?.is_none());
                let lock = election.campaign("value").await?;
                assert!(observer.recv().await?.is_some());
                release(lock).await?;
            }
            "renew" => {
                let lock = client.acquire(FREE).await?;
                lock.renew().await?;
                release(lock).await?;
            }
            "attach" => {
                let token = client.acquire(FREE).await?.detach();
                release(client.attach(FREE, token).await?).await?;
            }
            "evict" => {
                let token = client.acquire(FREE).await?.detach();
                assert!(client.evict(FREE).await?);
                client.release(FREE, token).await?;
            }
            "force" => {
                client.acquire(FREE).await?.detach();
                assert!(client.force_release(FREE).await?);
            }
            "connect" => {
                let client = Client::new(self.url)?;
                release(client.acquire(FREE).await?).await?;
                client.close().await?;
            }
            "nested" => {
                let mut locks = Vec::new();
                for key in &self.keys {
                    locks.push(client.acquire(key).await?);
                }
                for lock in locks.into_iter().rev() {
                    lock.finish().await?;
                }
            }
            "list" => {
                let prefix = format!("listed:{}:", self.size);
                let page = client.locks(prefix, None, self.size).await?;
                assert_eq!(page.locks.len(), self.keys.len());
            }
            "holders" => {
                let key = format!("readers:{}", self.size);
                let holders = client.holders(key, self.size).await?;
                assert_eq!(holders.first.len(), self.keys.len());
            }
            _ => panic!("unknown feature {feature:?}"),
        }
        Ok(())
    }

    async fn repeat(&self, feature: &str, duration: Duration) -> Result<usize, Error> {
        let end = Instant::now() + duration;
        let mut count = 0;
        while count == 0 || Instant::now() < end {
            self.run(feature).await?;
            count += 1;
        }
        Ok(count)
    }

    async fn hold(&self, duration: Duration) -> Result<Vec<Lock>, Error> {
        let start = tokio::time::Instant::now();
        let mut locks = Vec::new();
        for number in 0..self.size {
            tokio::time::sleep_until(start + duration * number / self.size).await;
            let key = format!("held:{}:{number}", std::process::id());
            locks.push(self.client.acquire(key).await?);
        }
        Ok(locks)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut clients = HashMap::new();
    let mut held = Vec::new();

    // Blocking on the input is harmless, because the client renews its locks on its own thread.
    for line in std::io::stdin().lines() {
        let line = line?;
        let [url, feature, size, seconds] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("invalid command {line:?}");
        };
        let size = size.parse()?;
        let duration = Duration::from_secs_f64(seconds.parse()?);

        if !clients.contains_key(url) {
            clients.insert(url.to_owned(), Client::new(url)?);
        }
        let case = Case {
            client: &clients[url],
            url,
            size,
            keys: (0..size).map(|number| format!("key:{number}")).collect(),
        };

        let count = match feature {
            "hold" => {
                held = case.hold(duration).await?;
                held.len()
            }
            "held" => held.iter().filter(|lock| lock.is_held()).count(),
            _ => case.repeat(feature, duration).await?,
        };
        println!("{count}");
    }
    Ok(())
}
