//! Clients that send slowly, send incomplete lines, or send nothing.

use crate::{KIB, MIB, Memory, assert_not_delayed, connect_small_buffer, until_status};
use fairlock_processes::bystander::Bystander;
use fairlock_protocol::limits::LINE_BYTES;
use fairlock_test_support::{Node, RawClient, serve, until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// The memory that a client with an incomplete line may cost. Twice the limit for a line leaves
/// room for the connection itself.
const MAX_BYTES_PER_CLIENT: u64 = 2 * LINE_BYTES as u64;

/// How much memory the node may keep after the clients have disconnected.
const MAX_RETAINED: u64 = 4 * MIB;

/// Lines that arrive one byte at a time neither delay a bystander nor take much memory.
#[test]
fn slow_writers_are_cheap() {
    const WRITERS: u64 = 1000;
    /// The start of a request, which no writer ever finishes.
    const PARTIAL_LINE: &[u8] = b"A slow-key";
    /// Spreads those bytes over three seconds.
    const BYTE_INTERVAL: Duration = Duration::from_millis(300);

    let node = Node::ephemeral(&[]);
    let mut monitor = node.connect();
    let mut writers: Vec<TcpStream> = (0..WRITERS).map(|_| connect_small_buffer(&node)).collect();
    until_status(&mut monitor, "connections", |count| count > WRITERS);

    let mut memory = Memory::baseline(&node);
    let cpu_before = node.cpu_time();
    let bystander = Bystander::start(&node);

    for byte in PARTIAL_LINE {
        let started = Instant::now();
        for writer in &mut writers {
            writer.write_all(&[*byte]).expect("send request");
        }
        memory.sample();
        std::thread::sleep(BYTE_INTERVAL.saturating_sub(started.elapsed()));
    }
    println!("{:?} of CPU time", node.cpu_time() - cpu_before);

    assert_not_delayed(bystander, "slow writers");
    memory.assert_growth_below((WRITERS * MAX_BYTES_PER_CLIENT).next_multiple_of(MIB));

    drop(writers);
    memory.assert_released("slow writers", MAX_RETAINED);
}

#[test]
fn overlong_lines_are_dropped() {
    const ROUNDS: u64 = 20;
    const CLIENTS: u64 = 100;
    const OVERLONG_BYTES: usize = 16 * LINE_BYTES;
    /// The clients send about 6 MiB per round, so keeping three rounds of input would exceed this.
    const MAX_GROWTH: u64 = 16 * MIB;

    let node = Node::with_metrics(&[]);
    let mut memory = Memory::baseline(&node);
    let bystander = Bystander::start(&node);

    let overlong = vec![b'A'; OVERLONG_BYTES];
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
    memory.assert_growth_below(MAX_GROWTH);
    memory.assert_released("overlong lines", MAX_RETAINED);
}

#[test]
fn partial_lines_use_proportional_memory() {
    const CLIENTS: u64 = 2000;
    /// Just below the limit of 4,096 bytes for a line.
    const PARTIAL_BYTES: usize = 4000;
    /// The extra MiB is a margin for memory that does not depend on the number of clients.
    const MAX_GROWTH: u64 = CLIENTS * MAX_BYTES_PER_CLIENT + MIB;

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
        memory.assert_growth_below(MAX_GROWTH);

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
    let slack = MAX_RETAINED + SILENT * KIB;
    memory.assert_released("silent connections", slack);
}

/// Without a secret, a connection that has sent nothing is evicted only if its socket is needed.
#[test]
fn silent_connections_are_evicted_when_full() {
    const LIMIT: u64 = 500;
    /// The numbers of real clients that connect before and after the silent connections.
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
