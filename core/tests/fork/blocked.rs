//! Application code that blocks. Each test forks, because the callback threads are per process.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, LogRecord, LostReason, Server};
use fairlock_test_support::{RawClient, TIMEOUT, forked, token};
use std::io::{BufRead, BufReader, Read, Write};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

/// Short enough to wait for, and long enough that a loaded machine renews it in time.
const LEASE: Duration = Duration::from_secs(3);

/// The capacity of the process's log queue.
const MAX_QUEUED_LOGS: u32 = 1024;

/// Blocks forever when it is dropped, after reporting that.
struct Hang(Sender<()>);

impl Drop for Hang {
    fn drop(&mut self) {
        self.0.send(()).unwrap();
        loop {
            std::thread::park();
        }
    }
}

fn logging_client(server: &Server, on_log: impl Fn(&LogRecord) + Send + Sync + 'static) -> Client {
    let builder = Client::builder().servers(server.address().to_string());
    builder.on_log(on_log).build().unwrap()
}

/// Acquires `key` and loses it by a forced release, which logs `lock_lost`.
fn lose(client: &Client, key: &str, on_lost: impl FnOnce(LostReason) + Send + 'static) {
    let lock = client.acquire(key).on_lost(on_lost).block().unwrap();
    assert_eq!(client.force_release(key).block(), Ok(true));
    lock.renew().block().unwrap_err();
}

#[test]
fn blocked_callbacks_do_not_stop_renewals() {
    let server = server();
    forked(|| {
        let (tx, blocked) = channel();
        let hang = move || drop(Hang(tx.clone()));
        let hang_in_logger = hang.clone();
        let client = logging_client(&server, move |_| hang_in_logger());
        let acquire = client.acquire("k").lease(LEASE).keep_alive();
        let lock = acquire.block().unwrap();

        // The logger blocks on the record of the new connection. A completion callback and then a
        // loss callback start nevertheless, and block too.
        blocked.recv_timeout(TIMEOUT).unwrap();
        let hang_in_completion = hang.clone();
        client.inspect("k").submit(move |_| hang_in_completion());
        blocked.recv_timeout(TIMEOUT).unwrap();
        lose(&client, "lost", move |_| hang());
        blocked.recv_timeout(TIMEOUT).unwrap();

        // Only renewals can keep the lock for this long.
        sleep(LEASE);
        assert!(lock.is_held());

        // The blocked callbacks hang neither `close` nor the exit handlers.
        client.close().block().unwrap();
        std::process::exit(0);
    });
}

#[test]
fn blocked_destructor_does_not_stop_io() {
    let server = server();
    forked(|| {
        let client = client(&server);
        let _lock = client.acquire("k").block().unwrap();

        let (tx, blocked) = channel();
        let hang = Hang(tx);
        // The I/O thread receives the timeout, and has no further use for the callback.
        let acquire = client.acquire("k").wait(Duration::from_millis(20));
        acquire.on_lost(|_| drop(hang)).submit(drop);

        blocked.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(client.locked("k").block(), Ok(true));
    });
}

#[test]
fn callbacks_may_make_blocking_calls() {
    let server = server();
    forked(|| {
        let client = client(&server);
        let (tx, results) = channel();

        // A completion callback.
        let inner = client.clone();
        let done = tx.clone();
        client.inspect("k").submit(move |_| {
            let result = inner.locked("k").block();
            done.send(result.map(drop)).unwrap();
        });
        assert_eq!(results.recv_timeout(TIMEOUT), Ok(Ok(())));

        // A loss callback. The lock is already lost, so it runs at once.
        let lock = client.acquire("k").block().unwrap();
        assert_eq!(client.force_release("k").block(), Ok(true));
        lock.renew().block().unwrap_err();
        lock.on_lost(move |_| {
            let result = client.close().block();
            tx.send(result).unwrap();
        });
        assert_eq!(results.recv_timeout(TIMEOUT), Ok(Ok(())));
    });
}

#[test]
fn dropped_log_records_are_reported() {
    // Together, 1,100 losses, which is more than `MAX_QUEUED_LOGS`.
    const THREADS: u32 = 22;
    const LOSSES_PER_THREAD: u32 = 50;

    let server = server();
    forked(|| {
        // The logger blocks until the gate opens.
        let gate = Arc::new(Mutex::new(()));
        let closed_gate = gate.lock().unwrap();
        let (tx, records) = channel();
        let logger_gate = gate.clone();
        let client = logging_client(&server, move |record| {
            drop(logger_gate.lock());
            drop(tx.send(record.clone()));
        });

        // One at a time, the round trips would take too long on a loaded machine.
        std::thread::scope(|scope| {
            for key in (0..THREADS).map(|number| number.to_string()) {
                let client = &client;
                scope.spawn(move || {
                    for _ in 0..LOSSES_PER_THREAD {
                        lose(client, &key, drop);
                    }
                });
            }
        });

        // Every loss is either logged or counted as dropped.
        drop(closed_gate);
        let mut logged = 0;
        let mut dropped = 0;
        while logged + dropped < THREADS * LOSSES_PER_THREAD {
            let record = records.recv_timeout(TIMEOUT).unwrap();
            match record.event {
                "lock_lost" => logged += 1,
                "log_dropped" => {
                    // The count is the second word of the message.
                    let count = record.message.split(' ').nth(1).unwrap();
                    dropped += count.parse::<u32>().unwrap();
                }
                _ => {}
            }
        }
        assert!(logged <= MAX_QUEUED_LOGS, "the queue is unbounded");
    });
}

#[test]
fn close_and_exit_deliver_log_records() {
    let server = server();
    for close in [true, false] {
        let (mut reader, writer) = std::io::pipe().unwrap();
        forked(|| {
            let writer = writer.try_clone().unwrap();
            let client = logging_client(&server, move |record| {
                if record.event == "lock_lost" {
                    // A child that did not wait for the logger would exit during this sleep.
                    sleep(Duration::from_millis(20));
                    (&writer).write_all(b"!").unwrap();
                }
            });

            lose(&client, "lost", drop);
            if !close {
                std::process::exit(0);
            }
            // `forked` then exits without running exit handlers.
            client.close().block().unwrap();
        });

        // The child has exited. Unless it delivered the record, this byte comes first.
        (&writer).write_all(b".").unwrap();
        let mut first = [0];
        reader.read_exact(&mut first).unwrap();
        assert_eq!(&first, b"!", "close: {close}");
    }
}

#[test]
fn debug_records_leave_room_for_warnings() {
    // Each round logs an acquire and a release. In total, that exceeds `MAX_QUEUED_LOGS`.
    const ROUNDS: u32 = 600;

    forked(|| {
        let server = server();

        // The logger blocks until the gate opens.
        let gate = Arc::new(Mutex::new(()));
        let closed_gate = gate.lock().unwrap();
        let (sender, events) = channel();
        let logger_gate = gate.clone();
        let builder = Client::builder().servers(server.address().to_string());
        let builder = builder.log_locks(true).on_log(move |record| {
            drop(logger_gate.lock());
            _ = sender.send(record.event);
        });
        let client = builder.build().unwrap();

        for _ in 0..ROUNDS {
            drop(client.acquire("k").block().unwrap());
        }
        lose(&client, "lost", drop);

        // The warning arrives, although earlier records were dropped.
        drop(closed_gate);
        let mut seen = Vec::new();
        while seen.last() != Some(&"lock_lost") {
            seen.push(events.recv_timeout(TIMEOUT).unwrap());
        }
        assert!(seen.contains(&"log_dropped"));
    });
}

#[test]
fn blocked_subscriber_does_not_stop_the_server() {
    // Each forced release logs a line. 3,000 lines overflow the pipe (64 KiB) and the queue
    // (`MAX_QUEUED_LOGS`).
    const BATCHES: usize = 30;
    const BATCH_SIZE: usize = 100;

    forked(|| {
        // The subscriber blocks once the pipe is full, because the test reads it only at the end.
        let (reader, writer) = std::io::pipe().unwrap();
        let writer = Mutex::new(writer);
        let subscriber = tracing_subscriber::fmt().with_writer(writer);
        // Writes fail once the test has closed the pipe.
        subscriber.log_internal_errors(false).init();

        let server = Server::builder().listen("127.0.0.1:0").start_blocking();
        let server = server.unwrap();
        let mut holder = RawClient::connect(server.address());
        let mut breaker = RawClient::connect(server.address());

        // One client acquires shared locks, and the other releases them by force.
        for _ in 0..BATCHES {
            holder.send("A k 60 - mode=shared\n".repeat(BATCH_SIZE).as_bytes());
            let mut releases = String::new();
            for _ in 0..BATCH_SIZE {
                let granted = token(&holder.read_line());
                releases += &format!("R k {granted} force=1\n");
            }

            breaker.send(releases.as_bytes());
            for _ in 0..BATCH_SIZE {
                assert_eq!(breaker.read_line(), "R k ok");
            }
        }

        // Reading unblocks the subscriber. The first lines arrive, and then a report of the rest.
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        assert!(lines.any(|line| line.contains("released by force key=\"k\" token=")));
        assert!(lines.any(|line| line.contains("log lines were dropped")));
    });
}
