//! Free ports and a TCP proxy.

use socket2::{Domain, Socket, Type};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Returns a free loopback port. It refuses connections while no server runs.
///
/// If [`can_reserve_ports`], the system assigns it to no other socket until this process exits.
#[must_use]
pub fn free_address() -> SocketAddr {
    let (socket, address) = bind_any_port();
    if can_reserve_ports() {
        // Leak the socket, so that the port stays bound.
        std::mem::forget(socket);
    }
    address
}

/// Returns whether a port that is bound without listening acts like an unused one.
///
/// Linux refuses connections to it, and lets a server bind it with `SO_REUSEADDR`. macOS does
/// neither.
#[must_use]
pub fn can_reserve_ports() -> bool {
    static ANSWER: LazyLock<bool> = LazyLock::new(|| {
        let (_reservation, address) = bind_any_port();
        TcpListener::bind(address).is_ok()
    });
    *ANSWER
}

fn bind_any_port() -> (Socket, SocketAddr) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("create socket");
    socket.set_reuse_address(true).expect("set socket option");
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    socket.bind(&any_port.into()).expect("a free port");

    let address = socket.local_addr().expect("local address");
    (socket, address.as_socket().expect("an IP address"))
}

/// Forwards connections to a server, and breaks them on demand. It needs no privileges.
/// A reset reaches the other side as a half-close.
pub struct Proxy {
    address: SocketAddr,
    /// A handle to each client connection that `disconnect` has not closed yet.
    clients: Receiver<TcpStream>,
}

impl Proxy {
    /// Listens on a free port.
    #[must_use]
    pub fn start(target: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("local address");

        let (accepted, clients) = channel();
        let (started, running) = channel();
        std::thread::spawn(move || {
            let _ = started.send(());
            accept_clients(&listener, target, &accepted);
        });

        // Wait for the thread, because a child that is forked while a thread starts can hang.
        running.recv().expect("the proxy's thread");
        Proxy { address, clients }
    }

    /// Returns the address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the current connections, and returns how many there were.
    pub fn disconnect(&self) -> usize {
        let mut closed = 0;
        for client in self.clients.try_iter() {
            // This fails for a connection that has already ended.
            let result = client.shutdown(Shutdown::Both);
            if result.is_ok() {
                closed += 1;
            }
        }
        closed
    }
}

/// Connects each client to `target`, and passes a handle to its connection to the [`Proxy`].
fn accept_clients(listener: &TcpListener, target: SocketAddr, accepted: &Sender<TcpStream>) {
    let clone = |socket: &TcpStream| socket.try_clone().expect("clone socket");

    for client in listener.incoming().flatten() {
        let Ok(()) = accepted.send(clone(&client)) else {
            // The proxy was dropped.
            return;
        };

        if let Ok(server) = TcpStream::connect(target) {
            forward(clone(&client), clone(&server));
            forward(server, client);
        } else {
            let _ = client.shutdown(Shutdown::Both);
        }
    }
}

/// Copies one direction of a connection on a new thread.
fn forward(mut from: TcpStream, mut to: TcpStream) {
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
        // Closing with unread input would reset the connection.
        let _ = std::io::copy(&mut from, &mut std::io::sink());
    });
}
