//! Turns a stopped node's data directory into a Raft cluster of one voter (Raft mode 15).
//!
//! 1. Write the new Raft files to `recovering`. Until step 2, a server ignores them.
//! 2. Create `recovering/previous`, and move the old files there. A server now refuses to start.
//! 3. Rename `recovering` to `raft`.
//!
//! A run that finds `recovering` undoes these steps first, so the old files are never deleted.

use super::host::{restore, snapshot};
use crate::server::clock;
use crate::server::disk::{
    DataDir, RAFT_DIRECTORY, RECOVERY_BACKUP, create_directory, directory_error, if_exists,
    reject_interrupted_recovery,
};
use crate::server::error::ServerError;
use crate::sys::server::sync_directory;
use fairlock_engine::journal::format::FormatError;
use fairlock_engine::journal::{self, JournalConfig, RecoveryError};
use fairlock_engine::locks::LockTable;
use fairlock_protocol::{ClusterId, Token};
use fairlock_raft::Survivor;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

const STAGING_DIRECTORY: &str = "recovering";
/// The entries of a data directory that hold state, in either cluster mode.
const STATE_ENTRIES: [&str; 3] = [RAFT_DIRECTORY, "journal", "term"];

/// Lost members may have started terms that the survivor never saw. Terms follow the wall clock, so
/// this margin, in seconds, covers a clock that was ahead. It is no larger because a cluster that
/// later starts empty issues lower tokens until the clock has caught up.
const TERM_MARGIN: u32 = 3600;

/// What a data directory holds, and which tokens a cluster that is recovered from it issues.
#[derive(Debug)]
pub struct Findings {
    /// The `node` setting with which it was written, if any.
    pub node: Option<String>,
    /// The ID that clients know.
    pub cluster_id: ClusterId,
    /// The term and the index of the last log entry. The most recent survivor has the highest.
    pub last_entry: (u64, u64),
    /// In Raft mode, the voters' addresses and the time since the last write.
    pub raft: Option<(Vec<String>, Duration)>,
    /// The number of held keys.
    pub held: usize,
    /// The number of waiters.
    pub waiting: usize,
    /// The highest token that is known to have been issued.
    pub highest_token: Option<Token>,
    /// The recovered cluster's tokens have higher terms than this.
    pub term: u32,
}

/// Reports what [`recover_data_dir`] would find, and writes nothing.
///
/// # Errors
/// The directory is in use, is damaged, or has no state.
pub fn inspect_data_dir(root: &Path) -> Result<Findings, ServerError> {
    check_not_empty(root)?;
    let directory = DataDir::lock_for_reading(root)?;
    reject_interrupted_recovery(root)?;
    Ok(read(root, &directory)?.0)
}

/// Replaces the state in `root` with a cluster whose only voter is `node`. The old files are moved
/// to `raft/previous`.
///
/// # Errors
/// As for [`inspect_data_dir`], or a write fails. The call can then be repeated.
pub fn recover_data_dir(root: &Path, node: &str) -> Result<Findings, ServerError> {
    // Locking would create a mistyped directory, or leave a file in it.
    check_not_empty(root)?;
    let directory = DataDir::lock(root)?;
    let error = directory_error(root);
    undo_interrupted_run(root).map_err(&error)?;
    let (findings, mut table) = read(root, &directory)?;
    let last = findings.term;
    let resumed = table.resume(clock::time(), last);
    resumed.map_err(|_| ServerError::TermsExhausted { last })?;
    super::open(&root.join(STAGING_DIRECTORY), node)
        .and_then(|storage| storage.create_cluster(findings.cluster_id.0, last, snapshot(&table)))
        .and_then(|()| install(root))
        .map_err(&error)?;
    Ok(findings)
}

fn read(root: &Path, directory: &DataDir) -> Result<(Findings, LockTable), ServerError> {
    let path = root.join(RAFT_DIRECTORY);
    let (table, node, cluster_id, last_entry, raft, stored_term);
    if path.exists() {
        let error = directory_error(&path);
        let survivor = Survivor::read(&path).map_err(&error)?;
        let history = &survivor.history;
        table = restore(history).map_err(|source| error(io::Error::other(source)))?;
        let written = history
            .payloads
            .last()
            .map_or(history.snapshot_time, |last| last.time);
        raft = Some((survivor.voters, written.elapsed()));
        // A member that has received no locks yet already knows the ID.
        cluster_id = table.cluster_id().and(survivor.cluster_id.map(ClusterId));
        (node, last_entry, stored_term) = (Some(survivor.address), survivor.last_entry, 0);
    } else {
        let recovered;
        (node, recovered) = read_journal(directory)?;
        table = recovered.table;
        last_entry = (recovered.position.term.into(), recovered.position.index);
        (cluster_id, raft, stored_term) = (table.cluster_id(), None, recovered.term.unwrap_or(0));
    }
    let term = table.highest_term().max(stored_term).max(clock::now().wall);
    let findings = Findings {
        node,
        cluster_id: cluster_id.ok_or_else(|| no_state(root))?,
        last_entry,
        raft,
        held: table.held(),
        waiting: table.waiting(),
        highest_token: table.highest_token(),
        term: term.saturating_add(TERM_MARGIN),
    };
    Ok((findings, table))
}

/// Reads the journal of any node, and returns that node's name.
fn read_journal(directory: &DataDir) -> Result<(Option<String>, journal::Recovered), ServerError> {
    let (files, mut config) = (directory.read()?, JournalConfig::default());
    let mut result = journal::recover(config.clone(), clock::now(), &files);
    if let Err(RecoveryError {
        problem: FormatError::OtherNode(owner, _),
        ..
    }) = &result
    {
        config.node = Some(owner.clone());
        result = journal::recover(config.clone(), clock::now(), &files);
    }
    let recovered = result.map_err(|error| directory.recovery_error(error))?;
    Ok((config.node, recovered))
}

fn check_not_empty(root: &Path) -> Result<(), ServerError> {
    // A missing or unreadable directory gets its own error.
    fs::read_dir(root).map_err(directory_error(root))?;
    let mut names = STATE_ENTRIES.into_iter().chain([RECOVERY_BACKUP]);
    match names.any(|name| root.join(name).exists()) {
        true => Ok(()),
        false => Err(no_state(root)),
    }
}

fn no_state(root: &Path) -> ServerError {
    let text = "has no cluster state to recover; check the path, or use another node's directory";
    directory_error(root)(io::Error::other(text))
}

fn install(root: &Path) -> io::Result<()> {
    let (staging, backup) = (root.join(STAGING_DIRECTORY), root.join(RECOVERY_BACKUP));
    create_directory(&backup)?;
    sync_directory(&staging)?;
    sync_directory(root)?;
    if let Err(error) = move_state(root, &backup) {
        // Another run would fail in the same way, so the node could never start again.
        undo_interrupted_run(root)?;
        return Err(io::Error::other(format!(
            "cannot move the old files: {error}; nothing was changed. If `raft` or `journal` is a \
             mount point, copy the data directory to one file system and recover the copy"
        )));
    }
    fs::rename(staging, root.join(RAFT_DIRECTORY))?;
    sync_directory(root)
}

fn undo_interrupted_run(root: &Path) -> io::Result<()> {
    let backup = root.join(RECOVERY_BACKUP);
    if backup.exists() {
        move_state(&backup, root)?;
        // This fails if an old file is left, which the next step would delete.
        fs::remove_dir(&backup)?;
    }
    if_exists(fs::remove_dir_all(root.join(STAGING_DIRECTORY))).map(drop)
}

fn move_state(from: &Path, to: &Path) -> io::Result<()> {
    for name in STATE_ENTRIES {
        if_exists(fs::rename(from.join(name), to.join(name)))?;
    }
    sync_directory(to)?;
    sync_directory(from)
}
