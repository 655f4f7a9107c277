//! `fairlock._native`, the private extension module behind the Python package.
//!
//! A client operation returns a `Call`, which the package runs in one of two ways:
//!
//! ```text
//! Client      -> Call.block()  -> Rust client        the thread waits with the GIL released
//! AsyncClient -> Call.submit() -> Rust client -> CompletionQueue -> event loop
//! ```
//!
//! Under gevent and eventlet, `Client` takes the second path, with the hub as the event loop.
//!
//! This crate must not call functions that are written in Python. They can release the GIL at any
//! point. Another thread can then fork, and a daemon thread never resumes once shutdown has begun.
//! In both cases, a mutex that the Rust caller holds stays locked. The package therefore converts
//! arguments to built-in types and dispatches callbacks itself. After the import, the exemptions
//! are:
//!
//! - Signal handlers, because they run only on the main thread.
//! - `_green.run`, through which `Scope.__exit__` yields in a thread that has a hub.
//! - An empty function, which a blocked call runs to receive asynchronous exceptions.
//!
//! Only a `with` block in progress refers to Python objects, so no class supports garbage
//! collection.

#![forbid(unsafe_code)]

mod blocking;
mod blocks;
mod call;
mod client;
mod convert;
mod error;
mod exit;
mod globals;
mod lock;
mod log;
mod queue;
mod records;
mod scope;
mod server;
mod wakeup;

/// Private bindings to the Rust client and server.
#[pyo3::pymodule]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        blocks::EnclosingBlocks, blocks::OpenBlocks, call::Call, client::Client,
        exit::forget_stderr, exit::stop_clients, lock::Lock, log::drain_log, log::notify_log,
        queue::CompletionQueue, scope::Scope, scope::ScopeBlock, scope::current_task,
        server::Server,
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");

    #[pymodule_export]
    const DEFAULT_ROWS: u32 = fairlock::__internal::DEFAULT_ROWS;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::exit::stop_at_exit();
        crate::globals::init(module)?;
        crate::records::intern_names(module.py())
    }

    /// Buffers the requests that this thread submits until `uncork` or a short timeout.
    #[pyfunction]
    fn cork() {
        fairlock::__internal::cork();
    }

    /// Writes the requests buffered since `cork`.
    #[pyfunction]
    fn uncork() {
        fairlock::__internal::uncork();
    }

    /// Returns a number that changes in the child after a fork.
    #[pyfunction]
    fn fork_generation() -> u32 {
        fairlock::__internal::fork_generation()
    }

    /// Lets the tests check that a panic becomes an `InternalError`.
    #[pyfunction]
    fn panic_for_test(py: Python<'_>, while_blocking: bool) -> PyResult<()> {
        if while_blocking {
            crate::blocking::run(py, |_| panic!("test panic"))
        } else {
            crate::error::catch_panic(py, || panic!("test panic"))
        }
    }
}
