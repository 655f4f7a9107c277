//! A mock server with one port per node and one reader thread per connection.
//!
//! It replies to handshakes, pings and other requests as configured by [`Behaviour`], and forwards
//! everything else to the executor as an [`Event`].

use crate::stream::Stream;
use rustls::ServerConfig;
use socket2::{Domain, Socket, Type};
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

/// Far more than the connections that the one client of a run opens at once.
const LISTEN_BACKLOG: i32 = 64;

/// A timestamped observation from the mock server or the driver.
#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) at: Instant,
    pub(crate) kind: EventKind,
}

#[derive(Debug)]
pub(crate) enum EventKind {
    /// A connection was accepted. `connection` is `None` if it was reset immediately.
    Connected {
        node: usize,
        connection: Option<usize>,
    },
    /// A handshake that was answered automatically.
    ///
    /// A first line that is not a handshake is also reported here, unless it is left to the
    /// scenario. The executor rejects it.
    Hello { connection: usize, line: String },
    /// A request for the scenario to handle.
    Line { connection: usize, line: String },
    /// The client closed or reset the connection.
    Disconnected { connection: usize, reset: bool },
    /// The driver reported a result or a lost lock.
    Result { op: String, text: String },
    /// The driver process exited.
    DriverExited { reason: String },
}

/// No port is used twice, because a reconnecting client from a finished run could otherwise reach
/// another run's node.
static USED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// How a node handles incoming connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ListenerMode {
    /// Accept them.
    Open,
    /// Accept and immediately reset them.
    Reset,
    /// Refuse them.
    Closed,
}

/// Handles all requests with one opcode.
#[derive(Clone, Debug)]
pub(crate) struct AutoRule {
    pub(crate) opcode: char,
    pub(crate) reply: AutoReply,
}

/// An automatic reply to one type of request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AutoReply {
    /// `R key status #7`.
    Status(String),
    /// `M R key address #7`.
    Redirect(String),
    /// `E R key code #7 text`.
    Error(String),
    /// No reply.
    Ignore,
}

/// The node that a relayed connection appears to lead to.
#[derive(Clone, Debug)]
pub(crate) struct RelayTarget {
    /// The field of a handshake that asks for this node.
    pub(crate) field: String,
    /// That node's handshake reply.
    pub(crate) hello: String,
}

/// A mock node's configuration.
#[derive(Clone, Debug)]
pub(crate) struct Behaviour {
    pub(crate) listener: ListenerMode,
    /// `None` selects plain TCP.
    pub(crate) tls: Option<Arc<ServerConfig>>,
    /// The handshake reply, or `None` if the scenario handles the handshake.
    pub(crate) hello: Option<String>,
    /// The node to which this one relays connections.
    pub(crate) relay: Option<RelayTarget>,
    /// Whether pings are answered automatically.
    pub(crate) pings: bool,
    /// Whether verifications of held locks are confirmed automatically.
    pub(crate) verifications: bool,
    /// Whether to hide it from the scenario when the client resets a connection.
    pub(crate) ignore_resets: bool,
    /// Automatic replies by opcode. Matching requests are hidden from the scenario.
    pub(crate) auto_replies: Vec<AutoRule>,
}

/// The nodes and connections of one run.
#[derive(Debug)]
pub(crate) struct MockServer {
    nodes: Vec<Node>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Node {
    address: SocketAddr,
    /// Keeps the port bound while the node is not listening.
    _reservation: Socket,
    listener: Option<Arc<Socket>>,
    behaviour: Arc<Mutex<Behaviour>>,
}

impl Node {
    /// Wakes the accept thread, which then exits. The port stays reserved.
    fn stop_listening(&mut self) {
        if let Some(listener) = self.listener.take() {
            let _ = listener.shutdown(Shutdown::Both);
        }
    }
}

/// The state that the accept and reader threads also use.
#[derive(Debug)]
struct Shared {
    /// Indexed by connection. An entry is `None` once the server has closed it.
    connections: Mutex<Vec<Option<Arc<Stream>>>>,
    events: Sender<Event>,
    log: Mutex<Vec<String>>,
    start: Instant,
}

impl MockServer {
    /// Creates a server with no nodes.
    pub(crate) fn new(events: Sender<Event>) -> MockServer {
        MockServer {
            nodes: Vec::new(),
            shared: Arc::new(Shared {
                connections: Mutex::default(),
                events,
                log: Mutex::default(),
                start: Instant::now(),
            }),
        }
    }

    /// Reserves a port for a new node, which refuses connections until it is configured.
    pub(crate) fn add_node(&mut self) -> io::Result<SocketAddr> {
        let (reservation, address) = reserve_unused_port()?;
        self.nodes.push(Node {
            address,
            _reservation: reservation,
            listener: None,
            behaviour: Arc::new(Mutex::new(Behaviour {
                listener: ListenerMode::Closed,
                tls: None,
                hello: None,
                relay: None,
                pings: true,
                verifications: true,
                ignore_resets: false,
                auto_replies: Vec::new(),
            })),
        });
        Ok(address)
    }

    /// Reconfigures a node, including its existing connections.
    pub(crate) fn configure(&mut self, index: usize, behaviour: Behaviour) -> io::Result<()> {
        let open = behaviour.listener != ListenerMode::Closed;
        let node = &mut self.nodes[index];
        *node.behaviour.lock().expect("mutex poisoned") = behaviour;

        if !open {
            node.stop_listening();
        } else if node.listener.is_none() {
            let listener = Arc::new(reusable_socket()?);
            listener.bind(&node.address.into())?;
            listener.listen(LISTEN_BACKLOG)?;
            node.listener = Some(listener.clone());

            let behaviour = node.behaviour.clone();
            let shared = self.shared.clone();
            thread::spawn(move || accept(index, &listener, behaviour, &shared));
        }

        Ok(())
    }

    pub(crate) fn send(&self, connection: usize, bytes: &[u8]) {
        self.shared
            .log_traffic(connection, ">", &String::from_utf8_lossy(bytes));
        if let Some(stream) = self.stream(connection) {
            // The reader thread reports disconnections.
            let _ = stream.write_all(bytes);
        }
    }

    /// Shuts down the write side and continues reading.
    pub(crate) fn half_close(&self, connection: usize) {
        self.shared.log_traffic(connection, "half-close", "");
        if let Some(stream) = self.stream(connection) {
            let _ = stream.tcp.shutdown(Shutdown::Write);
        }
    }

    /// Closes the connection gracefully.
    pub(crate) fn close(&self, connection: usize) {
        self.shared.log_traffic(connection, "close", "");
        if let Some(stream) = self.take_stream(connection) {
            let _ = stream.tcp.shutdown(Shutdown::Both);
        }
    }

    /// Aborts the connection with a TCP reset.
    pub(crate) fn reset(&self, connection: usize) {
        self.shared.log_traffic(connection, "reset", "");
        if let Some(stream) = self.take_stream(connection) {
            reset(&stream.tcp);
        }
    }

    /// Returns the timestamped log.
    pub(crate) fn log(&self) -> Vec<String> {
        self.shared.log.lock().expect("mutex poisoned").clone()
    }

    pub(crate) fn log_line(&self, text: &str) {
        self.shared.log_line(text);
    }

    /// Returns the socket unless the server has closed it.
    fn stream(&self, connection: usize) -> Option<Arc<Stream>> {
        self.shared.streams()[connection].clone()
    }

    fn take_stream(&self, connection: usize) -> Option<Arc<Stream>> {
        self.shared.streams()[connection].take()
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.stop_listening();
        }

        for stream in self.shared.streams().drain(..).flatten() {
            reset(&stream.tcp);
        }
    }
}

impl Shared {
    fn streams(&self) -> MutexGuard<'_, Vec<Option<Arc<Stream>>>> {
        self.connections.lock().expect("mutex poisoned")
    }

    fn log_line(&self, text: &str) {
        let at = self.start.elapsed().as_secs_f64();
        let line = format!("{at:8.3} {}", text.escape_debug());
        self.log.lock().expect("mutex poisoned").push(line);
    }

    fn log_traffic(&self, connection: usize, event: &str, text: &str) {
        self.log_line(&format!(
            "({connection}) {event} {}",
            text.trim_end_matches('\n')
        ));
    }

    fn emit(&self, kind: EventKind) {
        // The receiver is dropped when the run finishes.
        let _ = self.events.send(Event {
            at: Instant::now(),
            kind,
        });
    }
}

/// Accepts a node's connections until its listener is shut down.
fn accept(node: usize, listener: &Socket, behaviour: Arc<Mutex<Behaviour>>, shared: &Arc<Shared>) {
    while let Ok((socket, _)) = listener.accept() {
        let stream = TcpStream::from(socket);
        if behaviour.lock().expect("mutex poisoned").listener == ListenerMode::Reset {
            reset(&stream);
            drop(stream);
            shared.log_line(&format!("node {node}: connection accepted and reset"));
            shared.emit(EventKind::Connected {
                node,
                connection: None,
            });
            continue;
        }

        let _ = stream.set_nodelay(true);
        let tls = behaviour.lock().expect("mutex poisoned").tls.clone();
        let stream = Arc::new(Stream::new(stream, tls));
        let connection = {
            let mut connections = shared.streams();
            connections.push(Some(stream.clone()));
            connections.len() - 1
        };
        shared.log_traffic(connection, "accepted by node", &node.to_string());
        shared.emit(EventKind::Connected {
            node,
            connection: Some(connection),
        });

        let behaviour = behaviour.clone();
        let shared = shared.clone();
        let reader = Reader {
            connection,
            stream,
            behaviour,
            shared,
        };
        thread::spawn(move || reader.run());
    }
}

/// The reader thread of a connection.
struct Reader {
    connection: usize,
    stream: Arc<Stream>,
    behaviour: Arc<Mutex<Behaviour>>,
    shared: Arc<Shared>,
}

impl Reader {
    /// Answers or forwards the requests of the connection until it ends.
    fn run(&self) {
        if let Err(error) = self.stream.handshake() {
            let _ = self.stream.tcp.shutdown(Shutdown::Both);
            self.log("TLS handshake failed:", &error.to_string());
            return;
        }

        let connection = self.connection;
        let mut input = BufReader::new(&*self.stream);
        let mut first = true;
        let mut is_relayed = false;
        while let Some(line) = self.read_line(&mut input) {
            self.log("<", &line);

            let mut behaviour = self.behaviour().clone();
            let is_requested =
                |target: &RelayTarget| line.split(' ').any(|field| field == target.field);
            if first && let Some(target) = behaviour.relay.take().filter(is_requested) {
                behaviour.hello = Some(format!("{} relayed=1", target.hello));
                is_relayed = true;
            }
            if is_relayed {
                // A standby does not answer the requests that it relays.
                behaviour.auto_replies.clear();
            }
            let handling = handling(&behaviour, &line, first);

            if let Handling::Reply(reply) = &handling {
                self.log("> (auto)", reply);
                let _ = self.stream.write_all(format!("{reply}\n").as_bytes());
            }

            if matches!(handling, Handling::Forward) {
                self.shared.emit(EventKind::Line { connection, line });
            } else if first {
                self.shared.emit(EventKind::Hello { connection, line });
            }

            // A rejected handshake ends the connection.
            if first && handling.is_error() {
                let _ = self.stream.tcp.shutdown(Shutdown::Both);
                return;
            }
            first = false;
        }
    }

    /// Returns the next complete line. If the connection ends first, reports the disconnect.
    fn read_line(&self, input: &mut impl BufRead) -> Option<String> {
        let mut bytes = Vec::new();
        let result = input.read_until(b'\n', &mut bytes);
        if let Some(line) = bytes.strip_suffix(b"\n") {
            return Some(String::from_utf8_lossy(line).into_owned());
        }

        self.report_disconnect(result.is_err());
        None
    }

    fn report_disconnect(&self, reset: bool) {
        let event = if reset {
            "reset by client"
        } else {
            "closed by client"
        };
        self.log(event, "");

        let hidden = reset && self.behaviour().ignore_resets;
        if !hidden {
            let connection = self.connection;
            self.shared
                .emit(EventKind::Disconnected { connection, reset });
        }
    }

    fn behaviour(&self) -> MutexGuard<'_, Behaviour> {
        self.behaviour.lock().expect("mutex poisoned")
    }

    fn log(&self, event: &str, text: &str) {
        self.shared.log_traffic(self.connection, event, text);
    }
}

/// What the server does with a request.
enum Handling {
    /// Sends this reply, and hides the request from the scenario.
    Reply(String),
    /// Drops the request.
    Ignore,
    /// Leaves the request to the scenario.
    Forward,
}

impl Handling {
    fn is_error(&self) -> bool {
        matches!(self, Handling::Reply(reply) if reply.starts_with("E "))
    }
}

/// Decides how to handle a request. `first` is set for the first line of a connection.
fn handling(behaviour: &Behaviour, line: &str, first: bool) -> Handling {
    if first && line.starts_with("H ") {
        return behaviour
            .hello
            .clone()
            .map_or(Handling::Forward, Handling::Reply);
    }

    let rules = &behaviour.auto_replies;
    let rule = rules.iter().find(|rule| line.starts_with(rule.opcode));

    // A ping is echoed, unless a rule for `P` overrides that.
    if rule.is_none() && (line == "P" || line.starts_with("P ")) {
        return if behaviour.pings {
            Handling::Reply(line.to_owned())
        } else {
            Handling::Forward
        };
    }

    // A verification is a renewal for 1 ms. A rule for `K` does not override its confirmation.
    let fields: Vec<&str> = line.split(' ').collect();
    if behaviour.verifications
        && let ["K", key, _, "0.001", tag] = fields[..]
    {
        return Handling::Reply(format!("K {key} ok {tag}"));
    }

    match rule {
        Some(rule) => auto_reply(&rule.reply, &fields),
        None => Handling::Forward,
    }
}

/// Completes an automatic reply with the opcode, key and tag from the fields of a request.
fn auto_reply(reply: &AutoReply, fields: &[&str]) -> Handling {
    let opcode = fields[0];
    let key = fields.get(1).unwrap_or(&"-");
    let tag = fields
        .last()
        .filter(|field| field.starts_with('#'))
        .unwrap_or(&"");

    let reply = match reply {
        AutoReply::Status(status) => format!("{opcode} {key} {status} {tag}"),
        AutoReply::Redirect(address) => format!("M {opcode} {key} {address} {tag}"),
        AutoReply::Error(code) => {
            format!("E {opcode} {key} {code} {tag} rejected by the mock server")
        }
        AutoReply::Ignore => return Handling::Ignore,
    };
    Handling::Reply(reply.trim_end().to_owned())
}

/// Binds a socket to a free port that is not yet in [`USED_PORTS`].
fn reserve_unused_port() -> io::Result<(Socket, SocketAddr)> {
    loop {
        let socket = reusable_socket()?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        let address = socket.local_addr()?.as_socket().expect("an IP address");

        let mut used = USED_PORTS.lock().expect("mutex poisoned");
        if used.insert(address.port()) {
            return Ok((socket, address));
        }
    }
}

/// Returns a socket with `SO_REUSEADDR`, which lets a node's listener bind its reserved port.
fn reusable_socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    Ok(socket)
}

/// Makes the connection end with a TCP reset.
///
/// With a zero linger time, closing sends RST. The shutdown wakes the reader thread, which then
/// drops the last handle.
fn reset(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
    let _ = stream.shutdown(Shutdown::Read);
}
