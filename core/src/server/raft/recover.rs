//! Turns a stopped node's data directory into a Raft cluster of one voter (Raft mode 15).
//!
//! 1. Write the new Raft files to `recovering`. Until step 2, a server ignores them.
//! 2. Create `recovering/previous`, and move the old files there. A server now refuses to start.
//! 3. Rename `recovering` to `raft`.
//!
//! A run that finds `recovering` first undoes the steps of the interrupted run: it moves the old
//! files back before it deletes the directory. The old files are therefore never deleted.

use super::host::{restore, snapshot};
use crate::server::clock;
use crate::server::disk::{
    DataDir, RAFT_DIRECTORY, RECOVERY_BACKUP, create_directory, directory_error, if_exists,
    reject_interrupted_recovery,
};
use crate::server::error::ServerError;
use crate::server::marker::{self, Marker};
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
const STATE_ENTRIES: [&str; 4] = [RAFT_DIRECTORY, "journal", "term", marker::FILE_NAME];

/// The number of terms that a recovery skips.
///
/// Lost members may have started terms that the surviving node never saw, and new tokens must
/// exceed theirs. Terms follow the wall clock in seconds, so the recovered cluster starts beyond
/// the current time, and this margin covers a lost member whose clock was up to an hour ahead.
///
/// A larger margin has a cost: if the cluster later starts empty, it takes its term from the clock
/// again, and issues lower tokens than before until the clock has caught up.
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
///
/// The directory is in use, is damaged, or has no state.
pub fn inspect_data_dir(root: &Path) -> Result<Findings, ServerError> {
    check_not_empty(root)?;
    let directory = DataDir::lock_for_reading(root)?;
    reject_interrupted_recovery(root)?;

    let (findings, _) = read_findings(root, &directory)?;
    Ok(findings)
}

/// Replaces the state in `root` with a cluster whose only voter is `node`. The old files are moved
/// to `raft/previous`.
///
/// # Errors
///
/// As for [`inspect_data_dir`], or a write fails. The call can then be repeated.
pub fn recover_data_dir(root: &Path, node: &str) -> Result<Findings, ServerError> {
    // Check the path before locking it. If it is mistyped, locking would create the directory or
    // leave a lock file in it.
    check_not_empty(root)?;
    let directory = DataDir::lock(root)?;
    let error = directory_error(root);
    roll_back(root).map_err(&error)?;

    let (findings, mut table) = read_findings(root, &directory)?;
    let last = findings.term;
    if table.resume(clock::time(), last).is_err() {
        return Err(ServerError::TermsExhausted { last });
    }
    if Marker::new(root).may_lack_grants() {
        table.pause_for_lost_grants(clock::time());
    }

    let storage = super::open_storage(&root.join(STAGING_DIRECTORY), node).map_err(&error)?;
    storage
        .create_cluster(findings.cluster_id.0, last, snapshot(&table))
        .map_err(&error)?;
    install(root).map_err(&error)?;
    Ok(findings)
}

/// The contents of a data directory, in either cluster mode. [`Findings`] describes the fields that
/// have the same names.
struct StoredState {
    table: LockTable,
    node: Option<String>,
    cluster_id: Option<ClusterId>,
    last_entry: (u64, u64),
    raft: Option<(Vec<String>, Duration)>,
    /// The term in the term file. `None` if that is missing, and in Raft mode.
    term_file: Option<u32>,
}

/// Reads the state of either cluster mode, and chooses the term that the new cluster must exceed.
fn read_findings(root: &Path, directory: &DataDir) -> Result<(Findings, LockTable), ServerError> {
    let path = root.join(RAFT_DIRECTORY);
    let stored = if path.exists() {
        read_raft(&path)?
    } else {
        read_journal(directory)?
    };

    let table = stored.table;
    let highest_term = table
        .highest_term()
        .max(stored.term_file.unwrap_or(0))
        .max(clock::now().wall);
    let findings = Findings {
        node: stored.node,
        cluster_id: stored.cluster_id.ok_or_else(|| no_state(root))?,
        last_entry: stored.last_entry,
        raft: stored.raft,
        held: table.held(),
        waiting: table.waiting(),
        highest_token: table.highest_token(),
        term: highest_term.saturating_add(TERM_MARGIN),
    };
    Ok((findings, table))
}

fn read_raft(path: &Path) -> Result<StoredState, ServerError> {
    let error = directory_error(path);
    let survivor = Survivor::read(path).map_err(&error)?;

    let history = &survivor.history;
    let table = restore(history).map_err(|source| error(io::Error::other(source)))?;
    let written = history
        .payloads
        .last()
        .map_or(history.snapshot_time, |last| last.time);

    Ok(StoredState {
        node: Some(survivor.address),
        // A member knows the cluster's ID before it has received the lock table. It has nothing to
        // recover then, so the ID counts only if the table has one too.
        cluster_id: table.cluster_id().and(survivor.cluster_id.map(ClusterId)),
        last_entry: survivor.last_entry,
        raft: Some((survivor.voters, written.elapsed())),
        term_file: None,
        table,
    })
}

/// Reads the journal, whichever `node` setting it was written with.
fn read_journal(directory: &DataDir) -> Result<StoredState, ServerError> {
    let files = directory.read()?;

    // If the journal belongs to a named node, the first attempt fails and reveals the name.
    let mut config = JournalConfig::default();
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

    Ok(StoredState {
        node: config.node,
        cluster_id: recovered.table.cluster_id(),
        last_entry: (recovered.position.term.into(), recovered.position.index),
        raft: None,
        term_file: recovered.term,
        table: recovered.table,
    })
}

fn check_not_empty(root: &Path) -> Result<(), ServerError> {
    // A missing or unreadable directory gets its own error.
    fs::read_dir(root).map_err(directory_error(root))?;

    let mut names = STATE_ENTRIES.into_iter().chain([RECOVERY_BACKUP]);
    if !names.any(|name| root.join(name).exists()) {
        return Err(no_state(root));
    }
    Ok(())
}

fn no_state(root: &Path) -> ServerError {
    let text = "has no cluster state to recover; check the path, or use another node's directory";
    directory_error(root)(io::Error::other(text))
}

/// Replaces the old files with the staged ones: steps 2 and 3 of the module's documentation.
fn install(root: &Path) -> io::Result<()> {
    let staging = root.join(STAGING_DIRECTORY);
    let backup = root.join(RECOVERY_BACKUP);
    create_directory(&backup)?;
    sync_directory(&staging)?;
    sync_directory(root)?;

    if let Err(error) = move_state(root, &backup) {
        // A server refuses to start while the backup exists, and repeating the recovery would fail
        // in the same way. So restore the old files, which lets the node start again.
        roll_back(root)?;
        return Err(io::Error::other(format!(
            "cannot move the old files: {error}; nothing was changed. If `raft` or `journal` is a \
             mount point, copy the data directory to one file system and recover the copy"
        )));
    }

    fs::rename(staging, root.join(RAFT_DIRECTORY))?;
    sync_directory(root)
}

/// Moves the old files back, and removes the staged ones.
fn roll_back(root: &Path) -> io::Result<()> {
    let backup = root.join(RECOVERY_BACKUP);
    if backup.exists() {
        move_state(&backup, root)?;
        // Unlike `remove_dir_all` below, this fails if an old file is still in the backup, and so
        // keeps that file from being deleted.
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
