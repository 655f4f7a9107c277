//! The client against a scripted server, which sees each request and controls each reply.

use fairlock::Client;
use fairlock_test_support::TIMEOUT;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// A line that the client has sent.
struct Request {
    line: String,
    /// The connection on which to reply.
    stream: TcpStream,
}

impl Request {
    /// Returns the tag, without its `#`.
    fn tag(&self) -> &str {
        self.line.rsplit('#').next().unwrap()
    }

    fn reply(&self, line: &str) {
        writeln!(&self.stream, "{line}").unwrap();
    }
}

/// Starts a server that accepts every hello, and passes all other requests to the test.
fn scripted() -> (SocketAddr, Receiver<Request>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (tx, requests) = channel();

    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            let tx = tx.clone();
            std::thread::spawn(move || serve(stream, address, &tx));
        }
    });
    (address, requests)
}

/// Serves one connection, until it closes or the test ends.
fn serve(mut stream: TcpStream, address: SocketAddr, requests: &Sender<Request>) {
    let hello =
        format!("H 1 role=active node={address} active={address} peers={address} server=0\n");

    let reader = BufReader::new(stream.try_clone().unwrap());
    for line in reader.lines().map_while(Result::ok) {
        if line.starts_with('H') {
            stream.write_all(hello.as_bytes()).unwrap();
            continue;
        }

        let stream = stream.try_clone().unwrap();
        let sent = requests.send(Request { line, stream });
        if sent.is_err() {
            return;
        }
    }
}

/// No further event follows an EOF that arrives with data, so the driver must not overlook it.
#[test]
fn detects_eof_that_arrives_with_data() {
    // A margin for activity on loopback sockets whose end the test cannot observe.
    const SETTLE_TIME: Duration = Duration::from_millis(100);

    let (address, requests) = scripted();
    let client = Client::new(address.to_string()).unwrap();

    // Block the driver in a callback, so that it sees the data and the EOF in one event.
    let (resume, wait) = channel::<()>();
    let (busy, busy_rx) = channel();
    let _inspect = client.inspect("x").submit_inline(move |_| {
        busy.send(()).unwrap();
        let _ = wait.recv_timeout(TIMEOUT);
    });
    let inspect = requests.recv_timeout(TIMEOUT).unwrap();

    // A client with a single address opens a second connection. Leave it time to do so first.
    std::thread::sleep(SETTLE_TIME);
    inspect.reply(&format!("I x free 0 #{}", inspect.tag()));
    busy_rx.recv_timeout(TIMEOUT).unwrap();

    // This thread writes the request itself. It has the default lease, and no limit on the wait.
    let _acquire = client.acquire("k").submit(|_| ());
    let acquire = requests.recv_timeout(TIMEOUT).unwrap();
    assert!(acquire.line.starts_with("A k 30 0 #"), "{}", acquire.line);

    // Send an unrelated reply and the EOF, and leave both time to arrive.
    acquire.reply("P #999");
    acquire.stream.shutdown(std::net::Shutdown::Write).unwrap();
    std::thread::sleep(SETTLE_TIME);
    resume.send(()).unwrap();

    // The client retries on another connection, sooner than its next ping (5 s) would fail. The
    // suffix is the attempt number.
    let retry = requests.recv_timeout(Duration::from_secs(4)).unwrap();
    assert_eq!(retry.line, format!("{}.1", acquire.line));
}

/// Processes that are restored from one memory snapshot share a client ID. If they also continued
/// from the same tag, the server could give them the same grant.
#[test]
fn idle_client_does_not_continue_its_tags() {
    let (address, requests) = scripted();
    let client = Client::new(address.to_string()).unwrap();
    let next_tag = || {
        let (sender, result) = channel();
        let acquire = client.try_acquire("k");
        let _call = acquire.submit(move |result| drop(sender.send(result)));

        // Reply with a timeout, which leaves the client idle again.
        let request = requests.recv_timeout(TIMEOUT).unwrap();
        let tag: u64 = request.tag().parse().unwrap();
        request.reply(&format!("T k #{tag}"));
        assert!(result.recv_timeout(TIMEOUT).unwrap().unwrap().is_none());
        tag
    };

    let first = next_tag();
    let second = next_tag();
    // Counting on would give the next number. Random 62-bit numbers are practically never close.
    assert!(first.abs_diff(second) > 1000, "{first}, {second}");
}

#[test]
fn errors_and_log_records_escape_server_text() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // The server rejects every hello. Its message contains two terminal control sequences and a
    // right-to-left override.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let _ = BufReader::new(&stream).read_line(&mut String::new());
            let _ = writeln!(stream, "E H - auth go \x1b[2J\u{9b}\u{202e}away");
        }
    });

    let (sender, messages) = channel();
    let client = Client::builder()
        .servers(address)
        .on_log(move |record| drop(sender.send(record.message.clone())))
        .build()
        .unwrap();

    let error = pollster::block_on(client.inspect("k").into_future()).unwrap_err();
    let mut messages = std::iter::repeat_with(|| messages.recv_timeout(TIMEOUT).unwrap());
    let logged = messages.find(|message| message.contains("away")).unwrap();
    for text in [error.to_string(), logged] {
        assert!(text.contains(r"go \u{1b}[2J\u{9b}\u{202e}away"), "{text:?}");
    }
}
