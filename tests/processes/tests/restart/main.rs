//! Restarts of a single node on the same data directory.

mod damage;
mod full_disk;
mod state;

use fairlock_test_support::{Node, RawClient, TempDir, free_address, outcome, serve, wait_for};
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

    /// Waits until the journal consists of one segment and its snapshot, and returns the segment.
    fn segment(&self) -> PathBuf {
        wait_for("compaction", || match &list(&self.journal())[..] {
            [segment, snapshot] if *snapshot == segment.with_extension("snapshot") => {
                Some(segment.clone())
            }
            _ => None,
        })
    }

    /// Starts the node with SIGXFSZ ignored, so that a file size limit acts like a full disk.
    fn start_logged(&self, arguments: &[&str]) -> Node {
        let server = self.command();
        let mut command = Command::new("sh");

        // The log goes through a pipe, to which the limit does not apply.
        let (mut reader, writer) = std::io::pipe().expect("create pipe");
        let mut log = fs::File::create(self.dir.join("log")).expect("create log");
        std::thread::spawn(move || std::io::copy(&mut reader, &mut log));

        command
            .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""])
            .arg(server.get_program())
            .args(server.get_args())
            .args(arguments)
            .stderr(writer);
        Node::spawn(command)
    }

    /// Waits for a log message and returns how often it occurs.
    fn wait_logged(&self, message: &str) -> usize {
        wait_for(message, || {
            let log = fs::read_to_string(self.dir.join("log")).expect("read log");
            Some(log.matches(message).count()).filter(|count| *count > 0)
        })
    }

    /// Checks that the node refuses to start and changes no file, and returns its error message.
    fn refusal(&self) -> String {
        let contents = || -> Vec<_> {
            let paths = [list(self.dir.path()), list(&self.journal())].concat();
            let paths = paths.into_iter().filter(|path| !path.ends_with("lock"));
            paths.map(|path| (fs::read(&path).ok(), path)).collect()
        };

        let before = contents();
        let output = outcome(self.command());
        assert_ne!(output.code, 0);
        assert_eq!(contents(), before);
        output.err
    }

    /// Like [`Setup::refusal`], for a journal that the operator has to move away.
    fn start_error(&self) -> String {
        let error = self.refusal();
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

#[track_caller]
fn assert_reply(client: &mut RawClient, request: &str, prefix: &str) {
    let reply = client.request(request);
    assert!(reply.starts_with(prefix), "{request}: {reply}");
}
