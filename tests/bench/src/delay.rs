//! A TCP proxy that adds round-trip time. It sleeps on threads, because tokio's timers have a
//! resolution of 1 ms.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// The most that one read takes from a client.
const CHUNK_BYTES: usize = 16 * 1024;
/// Bounds the delayed data of a connection to 16 MiB. Beyond that, the proxy stops reading.
const MAX_CHUNKS: usize = 1024;

/// Forwards connections to `server`. Only requests are delayed, so a round trip grows by `delay`.
pub(crate) fn serve(address: &str, server: &str, delay: Duration) -> io::Result<()> {
    for client in TcpListener::bind(address)?.incoming() {
        let client = client?;
        let server = TcpStream::connect(server)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;

        delay_requests(client.try_clone()?, server.try_clone()?, delay);
        thread::spawn(move || {
            // An error means that one side has disconnected, just as the end of the stream does.
            let _ = io::copy(&mut &server, &mut &client);
            client.shutdown(Shutdown::Both)
        });
    }
    Ok(())
}

/// Reads on a separate thread, so that the delay of one request does not add to that of the next.
fn delay_requests(mut client: TcpStream, mut server: TcpStream, delay: Duration) {
    let (sender, receiver) = mpsc::sync_channel(MAX_CHUNKS);
    thread::spawn(move || {
        let mut buffer = [0; CHUNK_BYTES];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let due = Instant::now() + delay;
            if sender.send((due, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });

    thread::spawn(move || {
        for (due, chunk) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            server.write_all(&chunk)?;
        }
        server.shutdown(Shutdown::Write)
    });
}
