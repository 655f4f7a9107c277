//! Standard error, for commands that must keep working while nothing reads it.
//!
//! After [`start_queue`], lines go through a bounded queue to a writer thread. A full queue drops
//! its oldest line, because the last ones explain an exit.

use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

/// About 2 MB of typical lines. Keys and names are bounded, so no line exceeds a few kilobytes.
const QUEUE_LINES: usize = 8192;
/// How long [`flush`] waits for the whole queue, and then again for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many entries [`flush`] keeps if the whole queue cannot be written in time.
const LAST_LINES: usize = 8;

static QUEUE: OnceLock<Queue> = OnceLock::new();
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum Entry {
    Line(String),
    /// Notified when the earlier lines have been written.
    Flush(Sender<()>),
}

struct Queue {
    sender: Sender<Entry>,
    /// Lets producers remove the oldest entry. The writer thread has its own clone.
    receiver: Receiver<Entry>,
    writer: ThreadId,
}

impl Queue {
    /// Queues `entry` without blocking, dropping the oldest entries to make room.
    fn push(&self, mut entry: Entry) {
        while let Err(TrySendError::Full(rejected)) = self.sender.try_send(entry) {
            self.drop_oldest();
            entry = rejected;
        }
    }

    fn drop_oldest(&self) {
        if let Ok(Entry::Line(_)) = self.receiver.try_recv() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Makes later calls of [`write()`] nonblocking. The process must call [`flush`] before exiting.
pub(crate) fn start_queue() -> io::Result<()> {
    let (sender, receiver) = bounded(QUEUE_LINES);
    let entries = receiver.clone();
    let builder = thread::Builder::new().name("fairlock-stderr".to_owned());
    let writer = builder.spawn(|| write_entries(entries))?.thread().id();

    QUEUE.get_or_init(|| Queue {
        sender,
        receiver,
        writer,
    });
    Ok(())
}

/// Writes a line that includes its line break, and ignores errors.
pub(crate) fn write(line: String) {
    // The writer thread logs that lines were dropped. It writes that message directly, because in a
    // full queue the message would displace yet another line.
    match QUEUE.get() {
        Some(queue) if queue.writer != thread::current().id() => queue.push(Entry::Line(line)),
        _ => {
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Waits a bounded time for the queued lines to be written.
pub(crate) fn flush() {
    let Some(queue) = QUEUE.get() else { return };

    let (notify, flushed) = bounded(1);
    queue.push(Entry::Flush(notify));
    if flushed.recv_timeout(FLUSH_TIMEOUT).is_err() {
        // Standard error is slow, so spend the remaining time on the last lines.
        for _ in LAST_LINES..queue.receiver.len() {
            queue.drop_oldest();
        }
        let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Returns the number of lines that were dropped because standard error was not read in time.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Runs the writer thread.
fn write_entries(entries: Receiver<Entry>) {
    let mut reported = 0;
    for entry in entries {
        let count = dropped_lines() - reported;
        if count > 0 {
            reported += count;
            tracing::error!(count, "log lines were dropped");
        }

        match entry {
            Entry::Line(line) => {
                // Count a failed write as a dropped line. A full pipe causes one if the parent
                // process has made the descriptor nonblocking.
                if io::stderr().write_all(line.as_bytes()).is_err() {
                    DROPPED.fetch_add(1, Ordering::Relaxed);
                }
            }
            Entry::Flush(notify) => {
                let _ = notify.send(());
            }
        }
    }
}
