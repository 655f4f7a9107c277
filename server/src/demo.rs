//! `fairlock demo`: a narrated tour that runs real servers and clients in this process.

use crate::exit::{self, Failure};
use fairlock::__internal::Block;
use fairlock::{Client, Error, IntoServers, Lock, Role, Server};
use std::collections::HashMap;
use std::fmt::Display;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

const KEY: &str = "account";
/// The pause after each line of narration.
const LINE_DELAY: Duration = Duration::from_millis(350);
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn demo(fast: bool) -> Result<u8, Failure> {
    let server = Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .start_blocking()?;
    let demo = Demo {
        address: server.address(),
        fast,
    };

    heading(format_args!("Started a server on {}.", demo.address))?;
    demo.queue()?;
    demo.timeout()?;
    demo.fencing()?;
    demo.failover()?;
    server.stop_blocking()?;

    heading("To try it yourself, start `fairlock`, then run this in two other terminals:")?;
    demo.print("fairlock run my-key -- sh -c 'echo token $FAIRLOCK_TOKEN; sleep 5'")?;
    Ok(exit::OK)
}

/// The steps of the tour.
struct Demo {
    address: SocketAddr,
    /// Whether to skip the pauses.
    fast: bool,
}

impl Demo {
    fn queue(&self) -> Result<(), Failure> {
        heading("1. Locks are granted in FIFO order, with increasing fencing tokens")?;

        let anna = connect(self.address, "anna")?;
        let mut lock = anna.acquire(KEY).block()?;
        self.print(format_args!(
            "anna acquires {KEY:?} with token {}",
            lock.token()
        ))?;

        let mut waiters = Vec::new();
        for (position, name) in (1..).zip(["ben", "chloe"]) {
            waiters.push(QueuedClient::enqueue(self.address, name, position)?);
            self.print(format_args!("{name} waits at position {position}"))?;
        }

        let mut holder = "anna";
        for waiter in &waiters {
            lock = self.release_to(holder, &lock, waiter)?;
            holder = waiter.name;
        }

        lock.release().block()?;
        Ok(())
    }

    fn timeout(&self) -> Result<(), Failure> {
        heading("2. Waiting can time out")?;

        let anna = connect(self.address, "anna")?;
        let ben = connect(self.address, "ben")?;

        let lock = anna.acquire(KEY).block()?;
        let wait = Duration::from_millis(300);
        self.print(format_args!(
            "anna holds the lock; ben waits for up to {wait:?}"
        ))?;
        let Err(error) = ben.acquire(KEY).wait(wait).block() else {
            return Err(demo_failure("two clients hold the lock"));
        };
        self.print(format_args!("ben gets an error: {error}"))?;

        lock.release().block()?;
        Ok(())
    }

    fn fencing(&self) -> Result<(), Failure> {
        heading("3. Leases expire, and fencing rejects the previous holder")?;

        let eve = connect(self.address, "eve")?;
        let frank = connect(self.address, "frank")?;
        let mut account = Account {
            highest_token: 0,
            balance: 100,
        };

        let lease = Duration::from_secs(if self.fast { 1 } else { 2 });
        let stale = eve.acquire(KEY).lease(lease).block()?;
        self.print(format_args!(
            "eve acquires the lock for {lease:?} with token {}",
            stale.token()
        ))?;
        let stale_balance = account.read(&stale)?;
        self.print(format_args!(
            "eve records her token at the account, reads a balance of {stale_balance}, then stalls"
        ))?;

        let lock = frank.acquire(KEY).block()?;
        self.print(format_args!(
            "the lease expires; frank acquires the lock with token {}",
            lock.token()
        ))?;
        let balance = account.read(&lock)?;
        self.print(format_args!(
            "frank records his token at the account, then reads a balance of {balance}"
        ))?;

        if account.write(&stale, stale_balance + 10).is_ok() {
            return Err(demo_failure("the fence accepted a stale token"));
        }
        self.print("eve resumes and writes: rejected, because the account has a newer token")?;
        account.write(&lock, balance + 20)?;
        self.print(format_args!("frank writes {}: accepted", account.balance))?;
        self.print("record the token before reading, and check it atomically with the write")?;

        lock.release().block()?;
        Ok(())
    }

    fn failover(&self) -> Result<(), Failure> {
        heading("4. Replicated locks and queues survive a failover")?;

        let mut peers = Vec::new();
        for _ in 0..3 {
            peers.push(Server::free_address().map_err(demo_failure)?.to_string());
        }
        let start = |index: usize| {
            Server::builder()
                .cluster(&peers, &peers[index])
                .start_blocking()
        };
        let first = start(0)?;
        let second = start(1)?;
        let _third = start(2)?;
        wait_for_standbys(&peers[0], 2)?;
        self.print(format_args!(
            "started three nodes; {} is active and replicates to the others",
            peers[0]
        ))?;

        let anna = connect(&peers, "anna")?;
        let lock = anna.acquire(KEY).block()?;
        let ben = QueuedClient::enqueue(&peers, "ben", 1)?;
        let chloe = QueuedClient::enqueue(&peers, "chloe", 2)?;
        self.print("anna holds the lock; ben and chloe wait")?;
        for standby in &peers[1..] {
            let client = connect(standby, "demo")?;
            wait_until("replication", || Ok(client.status().block()?.waiting == 2))?;
        }

        first.kill()?;
        wait_for_standbys(&peers[1], 1)?;
        self.print(format_args!(
            "{} is killed; {} becomes active",
            peers[0], peers[1]
        ))?;
        let lock = self.release_to("anna", &lock, &ben)?;

        second.stop_blocking()?;
        self.print(format_args!(
            "{} shuts down gracefully and hands off to {}",
            peers[1], peers[2]
        ))?;
        self.release_to("ben", &lock, &chloe)?.release().block()?;
        Ok(())
    }

    /// Releases `lock` and checks that `next` acquires it with a higher token.
    fn release_to(&self, holder: &str, lock: &Lock, next: &QueuedClient) -> Result<Lock, Failure> {
        if !lock.release().block()? {
            return Err(demo_failure("a lock was lost"));
        }

        let granted = next.grant.recv_timeout(TIMEOUT).map_err(demo_failure)??;
        if granted.token() <= lock.token() {
            return Err(demo_failure("the fencing token did not increase"));
        }

        self.print(format_args!(
            "{holder} releases the lock; {} acquires it with token {}",
            next.name,
            granted.token()
        ))?;
        Ok(granted)
    }

    fn print(&self, line: impl Display) -> io::Result<()> {
        writeln!(io::stdout(), "   {line}")?;
        if !self.fast {
            std::thread::sleep(LINE_DELAY);
        }
        Ok(())
    }
}

/// A fenced resource. Exclusive access makes each token check atomic with its read or write.
struct Account {
    highest_token: u64,
    balance: u32,
}

impl Account {
    /// Records the token first, so that an earlier holder cannot write after this read.
    fn read(&mut self, lock: &Lock) -> Result<u32, Failure> {
        self.record_token(lock)?;
        Ok(self.balance)
    }

    fn write(&mut self, lock: &Lock, balance: u32) -> Result<(), Failure> {
        self.record_token(lock)?;
        self.balance = balance;
        Ok(())
    }

    fn record_token(&mut self, lock: &Lock) -> Result<(), Failure> {
        let token = lock.token().get();
        if token < self.highest_token {
            return Err(demo_failure(format_args!("stale fencing token {token}")));
        }
        self.highest_token = token;
        Ok(())
    }
}

/// A client with a pending acquire.
struct QueuedClient {
    name: &'static str,
    grant: mpsc::Receiver<Result<Lock, Error>>,
    _client: Client,
}

impl QueuedClient {
    /// Returns once the server has queued the request at `position`.
    fn enqueue(
        servers: impl IntoServers,
        name: &'static str,
        position: u64,
    ) -> Result<QueuedClient, Failure> {
        let client = connect(servers, name)?;
        let (sender, grant) = mpsc::channel();
        client.acquire(KEY).submit(move |lock| {
            let _ = sender.send(lock);
        });

        wait_until("a request to be queued", || {
            Ok(client.waiters(KEY, 1).block()?.count >= position)
        })?;
        Ok(QueuedClient {
            name,
            grant,
            _client: client,
        })
    }
}

fn connect(servers: impl IntoServers, name: &str) -> Result<Client, Error> {
    // The FAIRLOCK_* variables are meant for other servers.
    Client::builder()
        .servers(servers)
        .name(name)
        .environment(HashMap::new())
        .build()
}

/// Waits until `node` is active and has `count` synchronized standbys.
fn wait_for_standbys(node: &str, count: usize) -> Result<(), Failure> {
    let client = connect(node, "demo")?;
    wait_until("standbys to synchronize", || {
        let status = client.status().block()?;
        Ok(status.role == Role::Active && status.standbys.len() == count)
    })
}

fn wait_until(event: &str, condition: impl Fn() -> Result<bool, Error>) -> Result<(), Failure> {
    let start = Instant::now();
    while !condition()? {
        if start.elapsed() > TIMEOUT {
            return Err(demo_failure(format_args!("timed out waiting for {event}")));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn heading(text: impl Display) -> io::Result<()> {
    writeln!(io::stdout(), "\n{text}")
}

fn demo_failure(reason: impl Display) -> Failure {
    Failure::other(format_args!("demo failed: {reason}"))
}
