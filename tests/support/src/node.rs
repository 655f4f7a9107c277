//! The binary under test, and server processes.

use crate::{Process, RawClient, TIMEOUT, clean_command};
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns `FAIRLOCK_BIN`, or else the binary that Cargo built with the test.
#[must_use]
pub fn binary() -> PathBuf {
    let variables = ["FAIRLOCK_BIN", "CARGO_BIN_EXE_fairlock"];
    if let Some(path) = variables.into_iter().find_map(std::env::var_os) {
        return PathBuf::from(path);
    }

    // Cargo passes the path only to the server's own tests. It builds the others at some depth
    // below the binary's directory.
    let test = std::env::current_exe().expect("test executable path");
    let mut candidates = test.ancestors().map(|dir| dir.join("fairlock"));
    candidates.find(|path| path.is_file()).unwrap_or_else(|| {
        panic!(
            "no binary above {}: build the workspace, or set FAIRLOCK_BIN",
            test.display()
        )
    })
}

/// Returns a [`clean_command`] that runs the binary.
pub fn fairlock<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    clean_command(binary(), arguments)
}

/// Returns a `fairlock serve` command.
#[must_use]
pub fn serve() -> Command {
    fairlock(["serve"])
}

/// A `fairlock serve` process, killed on drop.
pub struct Node {
    process: Process,
    address: SocketAddr,
    /// The admin address, if enabled.
    admin: Option<String>,
}

impl Node {
    /// Starts a node on a free port, without a data directory.
    #[must_use]
    pub fn ephemeral(arguments: &[&str]) -> Node {
        Node::start(&[&["--ephemeral"], arguments].concat())
    }

    /// Starts a node on a free port, with a data directory.
    #[must_use]
    pub fn with_data_dir(dir: &Path) -> Node {
        Node::start(&["--data-dir", dir.to_str().expect("UTF-8 path")])
    }

    fn start(arguments: &[&str]) -> Node {
        let mut command = serve();
        command.args(["--listen", "127.0.0.1:0"]).args(arguments);
        Node::spawn(command)
    }

    /// Spawns `command` and waits until it listens.
    #[must_use]
    pub fn spawn(mut command: Command) -> Node {
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = Process::start(command);
        let address = process.line_after("listening on ");

        Node {
            process,
            address: address.parse().expect("an address"),
            admin: None,
        }
    }

    /// Like [`Node::ephemeral`], with the admin endpoint enabled.
    #[must_use]
    pub fn with_metrics(arguments: &[&str]) -> Node {
        let mut command = serve();
        command.args(["--ephemeral", "--listen", "127.0.0.1:0"]);
        command.args(arguments);
        Node::spawn_with_metrics(command)
    }

    /// Like [`Node::spawn`], with the admin endpoint enabled.
    #[must_use]
    pub fn spawn_with_metrics(mut command: Command) -> Node {
        command.args(["--admin", "127.0.0.1:0"]);
        let mut node = Node::spawn(command);
        node.admin = Some(node.line_after("admin on "));
        node
    }

    /// Returns the value of a metric. `series` is its whole name, with all its labels.
    #[must_use]
    pub fn metric(&self, series: &str) -> u64 {
        let response = self.scrape_metrics();

        // The space excludes a longer name that starts with `series`.
        let prefix = format!("{series} ");
        let value = response.lines().find_map(|line| line.strip_prefix(&prefix));
        let value = value.and_then(|value| value.trim().parse().ok());
        value.unwrap_or_else(|| panic!("no {series} in {response}"))
    }

    /// Returns the HTTP response for `/metrics`, including its headers.
    fn scrape_metrics(&self) -> String {
        let admin = self.admin.as_ref().expect("metrics are enabled");
        let mut socket = TcpStream::connect(admin).expect("connect");
        socket
            .set_read_timeout(Some(TIMEOUT))
            .expect("set socket option");

        let request =
            format!("GET /metrics HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).expect("send request");

        let mut response = String::new();
        socket.read_to_string(&mut response).expect("read response");
        response
    }

    /// Returns how often a limit was reached.
    #[must_use]
    pub fn limit_hits(&self, limit: &str) -> u64 {
        self.metric(&format!(
            "fairlock_limits_reached_total{{limit=\"{limit}\"}}"
        ))
    }

    /// Returns the listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Opens a client connection.
    #[must_use]
    pub fn connect(&self) -> RawClient {
        RawClient::connect(self.address)
    }
}

impl Deref for Node {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
