//! The functions that Go provides. None of them blocks or calls back.
//!
//! A result is reported in parts, each of which Go adds to its pending result. [`complete`] or
//! [`lose`] then hands that result to a call or a lock. If neither follows, Go takes it as the
//! result of the export that it has just called.
//!
//! Durations are in nanoseconds, and an absent string is empty.

use crate::memory::Output;

// Instructions for the driver.
#[link(wasm_import_module = "host")]
unsafe extern "C" {
    /// Starts to open a connection. `rotation` selects the IP address to try first.
    pub(crate) safe fn connect(connection: u32, address: Output<'_>, rotation: u32);
    /// Queues bytes for writing.
    pub(crate) safe fn send(connection: u32, bytes: Output<'_>);
    /// Closes a connection. With `reset`, its unsent data is discarded.
    pub(crate) safe fn disconnect(connection: u32, reset: bool);
    /// Completes a call with the pending result.
    pub(crate) safe fn complete(call: u64);
    /// Reports a lock as lost. The pending result is the error that describes the loss, or empty if
    /// the session has already forgotten the lock.
    pub(crate) safe fn lose(lock: u64, reason: Output<'_>);
    /// Ends the session's goroutines and its timer.
    pub(crate) safe fn finish();
    /// Passes the message of a panic, before the instance traps.
    pub(crate) safe fn panicked(message: Output<'_>);
    /// Queues a log record. `level` is a `slog.Level`. `duration` applies only with an `outcome`.
    pub(crate) safe fn log(
        level: i32,
        event: Output<'_>,
        message: Output<'_>,
        key: Output<'_>,
        server: Output<'_>,
        token: u64,
        outcome: Output<'_>,
        duration: u64,
    );
}

// The parts of a result.
#[link(wasm_import_module = "host")]
unsafe extern "C" {
    /// The resolved configuration of the dialer.
    pub(crate) safe fn settings(
        connect_timeout: u64,
        secret_file: Output<'_>,
        tls: bool,
        ca_file: Output<'_>,
        cert_file: Output<'_>,
        key_file: Output<'_>,
        server_name: Output<'_>,
    );
    /// Makes the result an error. For a timeout, report the key's [`holder`] first.
    pub(crate) safe fn error(
        kind: Output<'_>,
        message: Output<'_>,
        key: Output<'_>,
        code: Output<'_>,
        reason: Output<'_>,
        position: u64,
        retryable: bool,
        has_source: bool,
    );
    /// Called for each key of a lock.
    pub(crate) safe fn grant(lock: u64, key: Output<'_>, token: u64);
    pub(crate) safe fn fence_sql(
        table: Output<'_>,
        claim: Output<'_>,
        check: Output<'_>,
        reset: Output<'_>,
        mark: Output<'_>,
        verify: Output<'_>,
    );
    /// The likely cause of a database's error, or the empty string if it is unknown.
    pub(crate) safe fn explanation(text: Output<'_>);
    /// The server has confirmed a release or renewal.
    pub(crate) safe fn confirmed();
    /// The total number of waiters or holders, which can exceed the number reported.
    pub(crate) safe fn count(count: u64);
    /// The cursor for the next page of a listing. Not called for the last page.
    pub(crate) safe fn next_page(after: Output<'_>);
    pub(crate) safe fn leader(token: u64, value: Output<'_>, name: Output<'_>);
    pub(crate) safe fn holder(
        key: Output<'_>,
        token: u64,
        mode: Output<'_>,
        limit: u32,
        weight: u32,
        value: Output<'_>,
        state: Output<'_>,
        age: u64,
        remaining: u64,
        holders: u64,
        held_weight: u64,
        waiters: u64,
        user: Output<'_>,
        name: Output<'_>,
        address: Output<'_>,
    );
    pub(crate) safe fn waiter(
        position: u64,
        mode: Output<'_>,
        limit: u32,
        weight: u32,
        waited: u64,
        user: Output<'_>,
        name: Output<'_>,
        address: Output<'_>,
    );
    /// `standbys` and `peers` are separated by commas.
    pub(crate) safe fn status(
        cluster_id: Output<'_>,
        version: Output<'_>,
        role: Output<'_>,
        node: Output<'_>,
        active: Output<'_>,
        term: u32,
        held: u64,
        waiting: u64,
        connections: u64,
        standbys: Output<'_>,
        peers: Output<'_>,
        voters: u64,
        preemption_suspended: bool,
        problem: Output<'_>,
    );
}
