//! Injects faults into the system calls of a running node.

use fairlock_test_support::Node;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};

/// An strace process that is attached to a node. Dropping it ends the fault.
pub(crate) struct Strace(Child);

impl Strace {
    /// Attaches to all threads of `node`. Returns `None` if strace is missing or not permitted.
    pub(crate) fn attach(node: &Node, arguments: &[&str]) -> Option<Strace> {
        let pid = node.pid().as_raw_nonzero().to_string();
        let child = Command::new("strace")
            .args(["-f", "-o", "/dev/null"])
            .args(arguments)
            .args(["-p", &pid])
            .stderr(Stdio::piped())
            .spawn();
        let mut strace = Strace(child.ok()?);

        // The first line reports either the attachment or an error.
        let mut stderr = BufReader::new(strace.0.stderr.take().expect("piped stderr"));
        let mut line = String::new();
        stderr.read_line(&mut line).expect("read stderr");
        if !line.contains("attached") {
            return None;
        }

        // Drain the pipe so that strace does not block.
        std::thread::spawn(move || stderr.read_to_string(&mut String::new()));
        Some(strace)
    }
}

impl Drop for Strace {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
