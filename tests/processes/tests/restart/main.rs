//! Restarts of a single node on the same data directory.
//!
//! `A key 600 5` acquires a key with a lease of 600 s, which outlasts any test, and waits at most
//! 5 s. A wait of 0 has no limit. See `docs/protocol.md` for the other requests.

mod damage;
mod full_disk;
mod lost_grants;
mod state;

use fairlock_test_support::{
    Node, RawClient, TempDir, eventually, free_address, outcome, serve, wait_for,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A node that can be restarted at the same address.
struct Setup {
    dir: TempDir,
    address: String,
    arguments: Vec<&'static str>,
}

impl Setup {
    fn new(name: &str, arguments: &[&'static str]) -> Setup {
        Setup {
            dir: TempDir::new(name),
            address: free_address().to_string(),
            arguments: arguments.to_vec(),
        }
    }

    fn command(&self) -> Command {
        let mut command = serve();
        command
            .args(["--listen", &self.address, "--data-dir"])
            .arg(self.dir.path())
            .args(&self.arguments);
        command
    }

    fn start(&self) -> Node {
        Node::spawn(self.command())
    }

    fn journal(&self) -> PathBuf {
        self.dir.join("journal")
    }

    /// Waits for the compaction that follows every start, after which the journal consists of one
    /// segment and its snapshot. Returns the segment.
    fn wait_for_compaction(&self) -> PathBuf {
        wait_for("compaction", || match &list(&self.journal())[..] {
            [segment, snapshot] if *snapshot == segment.with_extension("snapshot") => {
                Some(segment.clone())
            }
            _ => None,
        })
    }

    /// Starts the node with further arguments, and captures its log for [`Setup::wait_logged`]. The
    /// node ignores SIGXFSZ, so that a file size limit acts like a full disk.
    fn start_logged(&self, arguments: &[&str]) -> Node {
        // The log goes through a pipe, to which the limit does not apply.
        let (mut reader, writer) = std::io::pipe().expect("create pipe");
        let mut log = fs::File::create(self.dir.join("log")).expect("create log");
        std::thread::spawn(move || std::io::copy(&mut reader, &mut log));

        let server = self.command();
        let mut command = Command::new("sh");
        command
            .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""])
            .arg(server.get_program())
            .args(server.get_args())
            .args(arguments)
            .stderr(writer);
        Node::spawn(command)
    }

    /// Returns how often the log contains `message`.
    fn count_logged(&self, message: &str) -> usize {
        let log = fs::read_to_string(self.dir.join("log")).expect("read log");
        log.matches(message).count()
    }

    fn wait_logged(&self, message: &str) {
        eventually(message, || self.count_logged(message) > 0);
    }

    /// Returns the entries of the data directory and of the journal, except for the lock file. A
    /// directory has no contents.
    fn files(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let mut files = BTreeMap::new();
        for path in [list(self.dir.path()), list(&self.journal())].concat() {
            if !path.ends_with("lock") {
                let contents = fs::read(&path).ok();
                files.insert(path, contents);
            }
        }
        files
    }

    /// Checks that the node refuses to start and changes no file, and returns its error message.
    fn expect_refusal(&self) -> String {
        let before = self.files();
        let output = outcome(self.command());

        assert_ne!(output.code, 0);
        assert_eq!(self.files(), before);
        output.err
    }

    /// Like [`Setup::expect_refusal`], for a journal that the operator has to move away. The
    /// message must name the journal, and must not suggest restoring it.
    fn expect_journal_refusal(&self) -> String {
        let error = self.expect_refusal();
        assert!(
            error.contains(&*self.journal().to_string_lossy()),
            "{error}"
        );
        assert!(error.contains("move it away"), "{error}");
        assert!(!error.contains("restore"), "{error}");
        error
    }
}

/// Returns the sorted entries of `directory`, or none if it does not exist.
fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Sends a request, and asserts that its reply starts with `prefix`.
#[track_caller]
fn assert_reply(client: &mut RawClient, request: &str, prefix: &str) {
    let reply = client.request(request);
    assert!(reply.starts_with(prefix), "{request}: {reply}");
}

/// Asserts that `token` holds `key`.
#[track_caller]
fn assert_held(client: &mut RawClient, key: &str, token: u64) {
    assert_reply(
        client,
        &format!("I {key}"),
        &format!("I {key} held {token} "),
    );
}
