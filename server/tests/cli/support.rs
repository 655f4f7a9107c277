//! Helpers for running the binary. Every wait has a timeout.

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A command that runs the binary under test.
pub(crate) fn fairlock<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    clean_command(env!("CARGO_BIN_EXE_fairlock"), arguments)
}

/// A command with piped output and no `FAIRLOCK_*` variables.
pub(crate) fn clean_command<S: AsRef<OsStr>>(
    program: &str,
    arguments: impl IntoIterator<Item = S>,
) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("FAIRLOCK_") {
            command.env_remove(name);
        }
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// An ephemeral server process on a free port.
pub(crate) struct Server {
    process: Process,
    pub(crate) address: String,
}

impl Server {
    pub(crate) fn start() -> Server {
        Server::start_with(&[], &[])
    }

    pub(crate) fn start_with(arguments: &[&str], environment: &[(&str, &str)]) -> Server {
        let mut command = fairlock(["--listen", "127.0.0.1:0", "--ephemeral"]);
        command.args(arguments).envs(environment.iter().copied());
        let mut process = Process::start(command);
        let line = process.line();
        let address = line
            .strip_prefix("listening on ")
            .unwrap_or_else(|| panic!("the first line is {line:?}"))
            .to_owned();
        Server { process, address }
    }

    /// A client command that connects to this server.
    pub(crate) fn fairlock<S: AsRef<OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = S>,
    ) -> Command {
        let mut command = fairlock(arguments);
        command.env("FAIRLOCK_SERVERS", &self.address);
        command
    }

    /// Runs a client command to completion.
    pub(crate) fn run(&self, arguments: &[&str]) -> Outcome {
        outcome(self.fairlock(arguments))
    }

    /// Acquires a lock and returns its token.
    pub(crate) fn acquire(&self, key: &str) -> String {
        let outcome = self.run(&["acquire", key]);
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome.out.trim_end().to_owned()
    }

    /// Returns whether `key` is held, and its number of waiters.
    pub(crate) fn state(&self, key: &str) -> (bool, u64) {
        let outcome = self.run(&["inspect", "--json", key]);
        assert_eq!(outcome.code, 0, "{outcome:?}");
        let state: serde_json::Value = serde_json::from_str(&outcome.out).expect("JSON");
        let waiters = state["waiters"].as_u64().expect("a number of waiters");
        (state["state"] == "held", waiters)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    pub(crate) fn process(self) -> Process {
        self.process
    }
}

#[derive(Debug)]
pub(crate) struct Outcome {
    /// The exit code, or the negated signal number.
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// Runs a command to completion.
pub(crate) fn outcome(command: Command) -> Outcome {
    Process::start(command).wait()
}

/// A child process that is killed on drop.
pub(crate) struct Process {
    child: Child,
    lines: Option<mpsc::Receiver<String>>,
    errors: Option<mpsc::Receiver<String>>,
}

impl Process {
    pub(crate) fn start(mut command: Command) -> Process {
        let mut child = command.spawn().expect("spawn");
        let lines = child.stdout.take().map(lines_of);
        let errors = child.stderr.take().map(lines_of);
        Process {
            child,
            lines,
            errors,
        }
    }

    pub(crate) fn pid(&self) -> Pid {
        pid(self.child.id())
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("send signal");
    }

    /// The next line of standard output.
    pub(crate) fn line(&mut self) -> String {
        let lines = self.lines.as_ref().expect("piped stdout");
        match lines.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(error) => panic!("no line: {error}; standard error: {}", self.errors()),
        }
    }

    /// Returns the next line of stderr that contains `needle`.
    pub(crate) fn wait_for_stderr(&mut self, needle: &str) -> String {
        let errors = self.errors.as_ref().expect("piped stderr");
        let end = Instant::now() + TIMEOUT;
        let mut seen = String::new();
        loop {
            match errors.recv_timeout(end.saturating_duration_since(Instant::now())) {
                Ok(line) if line.contains(needle) => return line,
                Ok(line) => seen = seen + &line + "\n",
                Err(_) => panic!("{needle:?} not found in stderr: {seen}"),
            }
        }
    }

    fn errors(&self) -> String {
        let errors = self
            .errors
            .as_ref()
            .map(|errors| errors.try_iter().collect::<Vec<_>>());
        errors.unwrap_or_default().join("\n")
    }

    pub(crate) fn input(&mut self, text: &str) {
        let input = self.child.stdin.as_mut().expect("piped stdin");
        input.write_all(text.as_bytes()).expect("write");
        input.flush().expect("write");
    }

    pub(crate) fn close_input(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits for the process to exit and returns its unread output.
    pub(crate) fn wait(mut self) -> Outcome {
        let status = self.status();
        let rest = |lines: Option<mpsc::Receiver<String>>| {
            let mut text = String::new();
            let end = Instant::now() + TIMEOUT;
            if let Some(lines) = lines {
                while let Ok(line) =
                    lines.recv_timeout(end.saturating_duration_since(Instant::now()))
                {
                    text.push_str(&line);
                    text.push('\n');
                }
            }
            text
        };
        Outcome {
            code: code(status),
            out: rest(self.lines.take()),
            err: rest(self.errors.take()),
        }
    }

    pub(crate) fn status(&mut self) -> ExitStatus {
        let end = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("poll child") {
                return status;
            }
            if Instant::now() > end {
                let _ = self.child.kill();
                panic!("timed out waiting for exit; stderr: {}", self.errors());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("poll child").is_some()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lines_of(stream: impl Read + Send + 'static) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut reader = BufReader::new(stream);
        let mut line = Vec::new();
        while reader
            .read_until(b'\n', &mut line)
            .is_ok_and(|count| count > 0)
        {
            let text =
                String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(&line)).into_owned();
            line.clear();
            if sender.send(text).is_err() {
                break;
            }
        }
    });
    receiver
}

fn code(status: ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status
        .code()
        .unwrap_or_else(|| -status.signal().expect("exit code or signal"))
}

pub(crate) fn pid(number: u32) -> Pid {
    i32::try_from(number)
        .ok()
        .and_then(Pid::from_raw)
        .expect("pid")
}

/// Whether the process exists and is not a zombie.
pub(crate) fn is_alive(process: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()));
    let state = stat.ok().and_then(|stat| {
        stat.rsplit_once(") ")
            .map(|(_, rest)| rest.starts_with(['Z', 'X']))
    });
    test_kill_process(process).is_ok() && state == Some(false)
}

/// Polls until `condition` holds.
pub(crate) fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < end,
            "timed out waiting until {description}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A temporary directory that is removed on drop.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub(crate) fn new(name: &str) -> TempDir {
        let path = std::env::temp_dir().join(format!("fairlock-cli-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&path).expect("create directory");
        TempDir(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// The path of a file in this directory.
    pub(crate) fn file(&self, name: &str) -> String {
        self.0.join(name).to_str().expect("UTF-8 path").to_owned()
    }

    /// Writes a file and returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> String {
        let path = self.file(name);
        std::fs::write(&path, text).expect("write file");
        path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
