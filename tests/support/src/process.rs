//! Child processes.

use crate::{eventually, retry};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit, test_kill_process,
};
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// Limits waits for output and exit. Some commands run a whole benchmark.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long a failed test collects the standard error of a killed child. A descendant may keep the
/// pipe open, so the end of the stream may never come.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns a command with piped output, no `FAIRLOCK_*` variables and no ignored signals.
pub fn clean_command<S: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    arguments: impl IntoIterator<Item = S>,
) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);

    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("FAIRLOCK_") {
            command.env_remove(name);
        }
    }

    restore_signals(&mut command);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Restores the default signal actions in the child, which would otherwise inherit ignored signals.
/// `nohup` ignores SIGHUP, and a script's background job ignores SIGINT and SIGQUIT.
#[allow(unsafe_code)]
fn restore_signals(command: &mut Command) {
    // SAFETY: `signal` is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
                libc::signal(signal, libc::SIG_DFL);
            }
            Ok(())
        });
    }
}

/// Raises this process's soft limit on open files, which is 1,024 in a login shell, to the hard
/// limit. Panics if that is below `count`.
pub fn allow_open_files(count: u64) {
    let limit = getrlimit(Resource::Nofile);
    assert!(
        limit.maximum.is_none_or(|maximum| maximum >= count),
        "this test needs {count} open files, which is more than `ulimit -Hn`"
    );

    // Tests share the process, so a smaller request must not lower the limit again.
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    setrlimit(Resource::Nofile, raised).expect("raise the limit");
}

/// The result of a process.
#[derive(Debug)]
pub struct Outcome {
    /// The exit code, or the negated signal number.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// Runs a command to completion.
pub fn outcome(command: Command) -> Outcome {
    Process::start(command).wait()
}

/// A child process that is killed on drop. A failed test prints its unread standard error.
pub struct Process {
    child: Child,
    stdout: Option<Lines>,
    stderr: Option<Lines>,
}

impl Process {
    /// Spawns `command`, and collects the output that it pipes.
    pub fn start(mut command: Command) -> Process {
        let mut child = command.spawn().expect("spawn");
        let stdout = child.stdout.take().map(lines_of);
        let stderr = child.stderr.take().map(lines_of);
        Process {
            child,
            stdout,
            stderr,
        }
    }

    /// Returns the process ID.
    pub fn pid(&self) -> Pid {
        pid(self.child.id())
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("send signal");
    }

    /// Sends SIGSTOP and waits until every thread has stopped.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        eventually("the process to stop", || is_stopped(self.pid()));
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.child.kill().expect("child process");
        self.status();
    }

    /// Returns the rest of the next line of standard output, which must start with `prefix`.
    pub fn line_after(&mut self, prefix: &str) -> String {
        let line = self.line();
        let rest = line.strip_prefix(prefix).map(str::to_owned);
        rest.unwrap_or_else(|| panic!("{line:?} does not start with {prefix:?}"))
    }

    /// Returns the next line of standard output.
    pub fn line(&mut self) -> String {
        let lines = self.stdout.as_ref().expect("piped stdout");
        lines
            .next(Instant::now() + TIMEOUT)
            .expect("a line of output")
    }

    /// Returns the next line of stderr that contains `needle`.
    pub fn wait_for_stderr(&mut self, needle: &str) -> String {
        let lines = self.stderr.as_ref().expect("piped stderr");
        let deadline = Instant::now() + TIMEOUT;
        let mut seen = String::new();

        loop {
            match lines.next(deadline) {
                Some(line) if line.contains(needle) => return line,
                Some(line) => seen = seen + &line + "\n",
                None => panic!("{needle:?} not found in stderr: {seen}"),
            }
        }
    }

    /// Writes to standard input.
    pub fn input(&mut self, text: &str) {
        let input = self.child.stdin.as_mut().expect("piped stdin");
        input.write_all(text.as_bytes()).expect("write");
        input.flush().expect("write");
    }

    /// Closes standard input.
    pub fn close_input(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits for the process to exit and returns its unread output.
    pub fn wait(mut self) -> Outcome {
        let status = self.status();
        let unread = |lines: &Lines| lines.rest(TIMEOUT);
        Outcome {
            code: code(status),
            out: self.stdout.as_ref().map(unread).unwrap_or_default(),
            err: self.stderr.as_ref().map(unread).unwrap_or_default(),
        }
    }

    /// Waits for the process to exit.
    pub fn status(&mut self) -> ExitStatus {
        let status = retry(TIMEOUT, || {
            let status = self.child.try_wait().expect("poll child");
            status.ok_or("still running")
        });
        status.expect("process exits")
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("poll child").is_some()
    }

    /// Returns the resident set size in bytes.
    #[must_use]
    pub fn rss(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Like [`Self::rss`], but without the pages of files, which the kernel may evict at any time.
    #[must_use]
    pub fn anonymous_rss(&self) -> u64 {
        self.status_bytes("RssAnon:")
    }

    /// Returns the highest resident set size so far, in bytes.
    #[must_use]
    pub fn peak_rss(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    /// Like [`Self::peak_rss`], without the pages of the executable and its libraries. Their number
    /// varies by megabytes between runs.
    #[must_use]
    pub fn peak_rss_without_files(&self) -> u64 {
        let files = self.status_bytes("RssFile:");
        self.peak_rss().saturating_sub(files)
    }

    /// Returns a size from `/proc/PID/status`, in bytes.
    fn status_bytes(&self, field: &str) -> u64 {
        let status = self.proc("status");
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .expect(field);
        let kib: u64 = line
            .trim()
            .trim_end_matches(" kB")
            .parse()
            .expect("a number");
        kib * 1024
    }

    /// Returns the CPU time used, in user and in kernel mode.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        /// Linux reports CPU times in ticks of 1 / `USER_HZ`, which is 100.
        const TICK_MILLIS: u64 = 10;
        // The field numbers of proc_pid_stat(5).
        const STATE: usize = 3;
        const UTIME: usize = 14;
        const STIME: usize = 15;

        let stat = self.proc("stat");
        let fields = stat_from_state(&stat).expect("command name in parentheses");
        let fields: Vec<&str> = fields.split_whitespace().collect();

        let ticks = |field: usize| fields[field - STATE].parse::<u64>().expect("a number");
        Duration::from_millis((ticks(UTIME) + ticks(STIME)) * TICK_MILLIS)
    }

    fn proc(&self, file: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{file}", self.child.id()))
            .expect("process is running")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();

        if std::thread::panicking()
            && let Some(stderr) = &self.stderr
        {
            eprint!("{}", stderr.rest(DRAIN_TIMEOUT));
        }
    }
}

/// The unread lines of a stream. The mutex lets threads share a `Process`.
struct Lines(Mutex<mpsc::Receiver<String>>);

impl Lines {
    /// Returns the next line, or `None` at the end of the stream or at the deadline.
    fn next(&self, deadline: Instant) -> Option<String> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.0.lock().ok()?.recv_timeout(timeout).ok()
    }

    /// Returns the text up to the end of the stream, or as much as arrives within `timeout`.
    fn rest(&self, timeout: Duration) -> String {
        let deadline = Instant::now() + timeout;
        let mut text = String::new();
        while let Some(line) = self.next(deadline) {
            text.push_str(&line);
            text.push('\n');
        }
        text
    }
}

/// Reads `stream` on a new thread, so that a full pipe never blocks the child.
fn lines_of(stream: impl Read + Send + 'static) -> Lines {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        // Unlike `lines`, `split` accepts invalid UTF-8 and keeps carriage returns.
        for line in BufReader::new(stream).split(b'\n').map_while(Result::ok) {
            let text = String::from_utf8_lossy(&line).into_owned();
            let Ok(()) = sender.send(text) else {
                // The `Process` was dropped.
                break;
            };
        }
    });

    Lines(Mutex::new(receiver))
}

/// Returns the exit code, or the negated signal number.
fn code(status: ExitStatus) -> i32 {
    status
        .code()
        .unwrap_or_else(|| -status.signal().expect("exit code or signal"))
}

/// Converts a process ID.
pub fn pid(number: u32) -> Pid {
    i32::try_from(number)
        .ok()
        .and_then(Pid::from_raw)
        .expect("pid")
}

/// Returns whether the process exists and is not a zombie.
pub fn is_alive(process: Pid) -> bool {
    let path = format!("/proc/{}/stat", process.as_raw_nonzero());
    let stat = std::fs::read_to_string(path).unwrap_or_default();
    let Some(fields) = stat_from_state(&stat) else {
        return false;
    };

    // The states are `Z` for a zombie and `X` for a dead process.
    let is_dead = fields.starts_with(['Z', 'X']);
    !is_dead && test_kill_process(process).is_ok()
}

/// Returns whether every thread of the process has stopped.
pub fn is_stopped(process: Pid) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()));
    threads.expect("process is running").all(|thread| {
        let stat = thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
        let stat = stat.unwrap_or_default();

        // The state is `T` for a thread that a signal has stopped.
        stat_from_state(&stat).is_some_and(|fields| fields.starts_with('T'))
    })
}

/// Returns the fields of a `/proc/PID/stat` line from the state onwards. They follow the command
/// name in parentheses, which may itself contain spaces and parentheses.
fn stat_from_state(stat: &str) -> Option<&str> {
    stat.rsplit_once(") ").map(|(_, fields)| fields)
}
