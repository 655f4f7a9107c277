//! A TCP proxy that adds round-trip time, and counts round trips. It sleeps on threads, because
//! tokio's timers have a resolution of 1 ms.
//!
//! The count is the length of the longest chain of requests that each followed a reply, on any
//! connection. Pipelined requests therefore count once, if the client sends them within the delay.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The most that one read takes from either side.
const CHUNK_BYTES: usize = 16 * 1024;
/// Bounds the delayed data of a connection to 16 MiB. Beyond that, the proxy stops reading.
const MAX_CHUNKS: usize = 1024;

static ROUND_TRIPS: AtomicU64 = AtomicU64::new(0);

/// Bytes of a client that wait for their delay.
struct Chunk {
    bytes: Vec<u8>,
    due: Instant,
    /// The number of the round trip that a reply to these bytes completes.
    round_trip: u64,
}

/// Forwards connections to `server`. Only requests are delayed, so a round trip grows by `delay`.
/// A connection to `counter` receives a line with the number of round trips so far.
pub(crate) fn serve(address: &str, counter: &str, server: &str, delay: Duration) -> io::Result<()> {
    let counter = TcpListener::bind(counter)?;
    thread::spawn(move || {
        for mut harness in counter.incoming().flatten() {
            let _ = writeln!(harness, "{}", ROUND_TRIPS.load(Ordering::SeqCst));
        }
    });

    for client in TcpListener::bind(address)?.incoming() {
        let client = client?;
        let server = TcpStream::connect(server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;

        // The round trip of the last request that the server has received on this connection.
        let forwarded = Arc::new(AtomicU64::new(0));
        delay_requests(
            client.try_clone()?,
            server.try_clone()?,
            delay,
            forwarded.clone(),
        );
        thread::spawn(move || forward_replies(server, client, &forwarded));
    }
    Ok(())
}

/// Reads on a separate thread, so that the delay of one request does not add to that of the next.
fn delay_requests(
    mut client: TcpStream,
    mut server: TcpStream,
    delay: Duration,
    forwarded: Arc<AtomicU64>,
) {
    let (sender, receiver) = mpsc::sync_channel(MAX_CHUNKS);
    thread::spawn(move || {
        let mut buffer = [0; CHUNK_BYTES];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let chunk = Chunk {
                bytes: buffer[..length].to_vec(),
                due: Instant::now() + delay,
                round_trip: ROUND_TRIPS.load(Ordering::SeqCst) + 1,
            };
            if sender.send(chunk).is_err() {
                break;
            }
        }
    });

    thread::spawn(move || {
        for chunk in receiver {
            thread::sleep(chunk.due.saturating_duration_since(Instant::now()));
            forwarded.store(chunk.round_trip, Ordering::SeqCst);
            server.write_all(&chunk.bytes)?;
        }
        server.shutdown(Shutdown::Write)
    });
}

fn forward_replies(
    mut server: TcpStream,
    mut client: TcpStream,
    forwarded: &AtomicU64,
) -> io::Result<()> {
    let mut buffer = [0; CHUNK_BYTES];
    // An error means that one side has disconnected, just as the end of the stream does.
    while let Ok(length @ 1..) = server.read(&mut buffer) {
        ROUND_TRIPS.fetch_max(forwarded.load(Ordering::SeqCst), Ordering::SeqCst);
        if client.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    client.shutdown(Shutdown::Both)
}
