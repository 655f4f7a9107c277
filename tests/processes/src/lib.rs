//! A harness for black-box tests of the server binary.
//!
//! The binary must already be built. It is `FAIRLOCK_BIN`, or else the one in the same target
//! directory as the tests.

// Shared with the in-process server tests.
#[path = "../../../core/tests/server/raw.rs"]
mod raw;

pub mod bystander;
pub mod cluster;
pub mod history;
pub mod load;
pub mod network;

pub use raw::{RawClient, TIMEOUT, token, until, until_waiting};

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

/// Returns the path of the binary under test.
#[must_use]
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("FAIRLOCK_BIN") {
        return PathBuf::from(path);
    }
    let test = std::env::current_exe().expect("test executable path");
    let built = test.ancestors().nth(2).map(|dir| dir.join("fairlock"));
    built.filter(|path| path.exists()).unwrap_or_else(|| {
        panic!(
            "no binary beside {}: build the workspace, or set FAIRLOCK_BIN",
            test.display()
        )
    })
}

/// A `fairlock serve` process, killed on drop.
pub struct Node {
    process: Child,
    address: SocketAddr,
    /// Kept open so that the process does not get a broken pipe.
    output: BufReader<ChildStdout>,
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
        let mut process = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawn the server");
        let mut output = BufReader::new(process.stdout.take().expect("piped stream"));
        let mut line = String::new();
        output.read_line(&mut line).expect("read stdout");
        let address = line
            .trim_end()
            .strip_prefix("listening on ")
            .and_then(|address| address.parse().ok())
            .unwrap_or_else(|| panic!("expected the listen address, got {line:?}"));
        Node {
            process,
            address,
            output,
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
        let mut line = String::new();
        node.output.read_line(&mut line).expect("read stdout");
        let admin = line.trim_end().strip_prefix("admin on ");
        node.admin = Some(admin.expect("admin address").to_owned());
        node
    }

    /// Returns the value of a metric. `series` includes its labels.
    #[must_use]
    pub fn metric(&self, series: &str) -> u64 {
        let admin = self.admin.as_ref().expect("metrics are enabled");
        let mut socket = TcpStream::connect(admin).expect("connect");
        let request =
            format!("GET /metrics HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).expect("send request");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("read response");
        let value = response.lines().find_map(|line| line.strip_prefix(series));
        let value = value.and_then(|value| value.trim().parse().ok());
        value.unwrap_or_else(|| panic!("no {series} in {response}"))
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

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("process is running");
    }

    /// Sends SIGSTOP and waits until every thread has stopped.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let started = Instant::now();
        let threads = format!("/proc/{}/task", self.process.id());
        let is_stopped = |thread: std::io::Result<std::fs::DirEntry>| {
            let stat =
                thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
            stat.is_ok_and(|stat| stat.contains(") T "))
        };
        while !std::fs::read_dir(&threads)
            .expect("process is running")
            .all(is_stopped)
        {
            assert!(started.elapsed() < TIMEOUT, "timed out pausing the process");
        }
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self) -> ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.process.try_wait().expect("child process") {
                return status;
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "timed out waiting for the process to exit"
            );
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process.kill().expect("child process");
        self.wait();
    }

    /// Returns the resident set size in bytes.
    #[must_use]
    pub fn rss(&self) -> u64 {
        let status = self.proc("status");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .expect("VmRSS field");
        let kib: u64 = line
            .trim()
            .trim_end_matches(" kB")
            .parse()
            .expect("a number");
        kib * 1024
    }

    /// Returns the total CPU time used.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        self.cpu_times().iter().sum()
    }

    /// Returns the user and system CPU time used.
    #[must_use]
    pub fn cpu_times(&self) -> [Duration; 2] {
        let stat = self.proc("stat");
        let (_, fields) = stat.rsplit_once(')').expect("command name in parentheses");
        let fields: Vec<&str> = fields.split_whitespace().collect();
        [11, 12].map(|index| {
            let ticks: u64 = fields[index].parse().expect("a number");
            Duration::from_millis(ticks * 10)
        })
    }

    fn proc(&self, file: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{file}", self.process.id()))
            .expect("process is running")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a `fairlock serve` command that inherits no `FAIRLOCK_*` variables.
#[must_use]
pub fn serve() -> Command {
    let mut command = Command::new(binary());
    command.arg("serve");
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("FAIRLOCK_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command to completion within [`TIMEOUT`]. Its output must fit in the pipe buffers.
#[must_use]
pub fn run(mut command: Command) -> Output {
    let mut process = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("spawn the server");
    let started = Instant::now();
    while process.try_wait().expect("child process").is_none() {
        if started.elapsed() > TIMEOUT {
            let _ = process.kill();
            panic!("timed out waiting for the process to exit");
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    process.wait_with_output().expect("collect output")
}

/// Records a skipped check, for the summary of `tests/run`.
pub fn skip(reason: &str) {
    eprintln!("SKIPPED: {reason}");
    if let Some(path) = std::env::var_os("FAIRLOCK_SKIPPED") {
        let file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(path);
        let written = file.and_then(|mut file| file.write_all(format!("{reason}\n").as_bytes()));
        written.expect("record the skipped test");
    }
}

/// A temporary directory, removed on drop.
pub struct TempDir(pub PathBuf);

impl TempDir {
    /// Chooses a path without creating the directory.
    #[must_use]
    pub fn new(name: &str) -> TempDir {
        let name = format!("fairlock-processes-{}-{name}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_dir_all(&path);
        TempDir(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Discards input until the connection closes, which must happen within [`TIMEOUT`].
pub fn drain(client: &RawClient) {
    let mut sink = vec![0; 1 << 20];
    let started = Instant::now();
    while client.socket().read(&mut sink).is_ok_and(|count| count > 0) {
        assert!(started.elapsed() < TIMEOUT);
    }
}
