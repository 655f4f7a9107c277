//! `fairlock run`. See `run_lost` for lock loss, and `job_control` for terminals.

mod basics;
mod job;
mod nested;
mod signals;
mod slots;

use fairlock_test_support::pid;
use rustix::process::Pid;

/// The arguments that run a shell script under lock `k`.
fn script(text: &str) -> [&str; 6] {
    ["run", "k", "--", "sh", "-c", text]
}

fn pid_of(text: &str) -> Pid {
    pid(text.trim().parse().expect("pid"))
}
