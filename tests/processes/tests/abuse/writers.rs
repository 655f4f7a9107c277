//! Clients that send slowly, send incomplete lines, or send nothing.

use crate::{KIB, MIB, Memory, assert_not_delayed, connect_small_buffer, until_status};
use fairlock_processes::bystander::Bystander;
use fairlock_test_support::{Node, RawClient, serve, until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

#[test]
fn slow_writers_are_cheap() {
    const WRITERS: u64 = 1000;

    let node = Node::ephemeral(&[]);
    let mut monitor = node.connect();
    let mut writers: Vec<TcpStream> = (0..WRITERS).map(|_| connect_small_buffer(&node)).collect();
    until_status(&mut monitor, "connections", |count| count > WRITERS);

    let mut memory = Memory::baseline(&node);
    let used = node.cpu_time();
    let bystander = Bystander::start(&node);

    // Each writer sends one byte every 300 ms, and never finishes its line.
    let line = b"A a-key-that-takes-its-time 30 5 #1";
    for byte in line.iter().take(10) {
        let started = Instant::now();
        for writer in &mut writers {
            writer.write_all(&[*byte]).expect("send request");
        }
        memory.sample();
        std::thread::sleep(Duration::from_millis(300).saturating_sub(started.elapsed()));
    }
    println!(
        "{:?} of CPU time for 10,000 single-byte writes",
        node.cpu_time() - used
    );

    assert_not_delayed(bystander, "slow writers");
    // About 8 KiB per writer, which is twice the limit for a line.
    memory.assert_growth_below(8 * MIB);

    drop(writers);
    memory.assert_released("slow writers", 4 * MIB);
}

#[test]
fn overlong_lines_are_dropped() {
    const ROUNDS: u64 = 20;
    const CLIENTS: u64 = 100;

    let node = Node::with_metrics(&[]);
    let mut memory = Memory::baseline(&node);
    let bystander = Bystander::start(&node);

    let overlong = vec![b'A'; 64 << 10];
    for _ in 0..ROUNDS {
        let mut sockets: Vec<TcpStream> =
            (0..CLIENTS).map(|_| connect_small_buffer(&node)).collect();
        for socket in &mut sockets {
            // The server may close the connection during the write.
            let _ = socket.write_all(&overlong);
        }
        memory.sample();

        // The server closes every connection.
        for socket in &mut sockets {
            let mut response = Vec::new();
            // Closing with unread input causes a reset, which can discard the error reply.
            let _ = socket.read_to_end(&mut response);
            assert!(response.is_empty() || response.starts_with(b"E ? - toolong "));
        }
    }

    let series = "fairlock_connections_dropped_total{reason=\"line_too_long\"}";
    assert_eq!(node.metric(series), ROUNDS * CLIENTS);

    assert_not_delayed(bystander, "overlong lines");
    // The clients send about 6 MiB per round, so keeping three rounds of input would exceed this.
    memory.assert_growth_below(16 * MIB);
    memory.assert_released("overlong lines", 4 * MIB);
}

#[test]
fn partial_lines_use_proportional_memory() {
    const CLIENTS: u64 = 2000;
    /// Just below the limit of 4,096 bytes for a line.
    const PARTIAL_BYTES: usize = 4000;
    /// Twice that limit, which leaves room for the connection itself.
    const MAX_BYTES_PER_CLIENT: u64 = 8192;

    let node = Node::ephemeral(&[]);
    let mut monitor = node.connect();
    let partial = vec![b'A'; PARTIAL_BYTES];

    // The first round includes one-time costs, such as paging in code.
    for slack in [3 * MIB, MIB] {
        let mut memory = Memory::baseline(&node);
        let mut sockets: Vec<TcpStream> =
            (0..CLIENTS).map(|_| connect_small_buffer(&node)).collect();
        for socket in &mut sockets {
            socket.write_all(&partial).expect("send request");
        }
        until_status(&mut monitor, "connections", |count| count > CLIENTS);
        // One more round trip gives the node a turn to read the last lines.
        monitor.expect_no_reply();

        memory.sample();
        let per_client = memory.growth() / CLIENTS;
        println!("{per_client} bytes per partial line of {PARTIAL_BYTES} bytes");
        memory.assert_growth_below(CLIENTS * MAX_BYTES_PER_CLIENT + MIB);

        drop(sockets);
        until(&mut monitor, "S", |reply| reply.contains(" connections=1 "));
        memory.assert_released("partial lines", slack);
    }
}

#[test]
fn unauthenticated_connections_time_out() {
    const SILENT: u64 = 3000;
    /// The time in which a connection must authenticate.
    const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

    let mut command = serve();
    command.args(["--ephemeral", "--listen", "127.0.0.1:0"]);
    command.env("FAIRLOCK_SECRET", "sesame");
    let node = Node::spawn_with_metrics(command);
    let mut monitor = RawClient::connect(node.address());
    monitor.request("H 1 auth=sesame");
    let mut memory = Memory::baseline(&node);

    // The bystander authenticates, and the other connections send nothing.
    let mut good = RawClient::connect(node.address());
    good.request("H 1 auth=sesame");
    let bystander = Bystander::with_client(good);
    let silent: Vec<TcpStream> = (0..SILENT).map(|_| connect_small_buffer(&node)).collect();
    memory.sample();

    // Only the monitor and the bystander stay connected.
    let started = Instant::now();
    until(&mut monitor, "S", |reply| reply.contains(" connections=2 "));
    println!("all were closed after {:?}", started.elapsed());
    // The factor is a margin for loaded machines.
    assert!(started.elapsed() < 2 * HANDSHAKE_TIMEOUT);
    assert_eq!(node.limit_hits("handshake_timeout"), SILENT);

    assert_not_delayed(bystander, "silent connections");

    drop(silent);
    // The incident history keeps an entry for each timeout, which pins about 1 KiB of the heap.
    let slack = 4 * MIB + SILENT * KIB;
    memory.assert_released("silent connections", slack);
}

/// Without a secret, a connection that has sent nothing is evicted only if its socket is needed.
#[test]
fn silent_connections_are_evicted_when_full() {
    const LIMIT: u64 = 500;
    const EARLY: u64 = 10;
    const LATE: u64 = 50;
    /// The number of sockets that the server keeps above its limit.
    const MAX_EXCESS: u64 = 4;

    let node = Node::with_metrics(&["--max-connections", &LIMIT.to_string()]);

    // `expect_no_reply` sends a ping, after which a connection is no longer silent.
    let mut monitor = node.connect();
    monitor.expect_no_reply();
    let bystander = Bystander::start(&node);
    let mut early: Vec<RawClient> = (0..EARLY).map(|_| node.connect()).collect();
    early.iter_mut().for_each(RawClient::expect_no_reply);

    // Silent connections fill the slots left by the monitor, the bystander and the early clients.
    let free = LIMIT - 2 - EARLY;
    let silent: Vec<TcpStream> = (0..free).map(|_| connect_small_buffer(&node)).collect();
    until_status(&mut monitor, "connections", |count| count >= LIMIT);
    assert_eq!(node.limit_hits("max_connections"), 0, "evicted too early");

    // Late clients displace silent connections, but no client that has sent a request.
    let mut late: Vec<RawClient> = (0..LATE).map(|_| node.connect()).collect();
    late.iter_mut().for_each(RawClient::expect_no_reply);
    assert!(node.limit_hits("max_connections") >= LATE - MAX_EXCESS);

    // All of those clients are still connected.
    early
        .iter_mut()
        .chain(&mut late)
        .for_each(RawClient::expect_no_reply);

    assert_not_delayed(bystander, "silence without a secret");
    drop(silent);
}
