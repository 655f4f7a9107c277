//! Fencing of databases and of in-memory resources.

use crate::args::{self, bytes, output, required};
use crate::error::{catch, catch_or_default};
use crate::lock::fairlock_lock;
use crate::types::fairlock_status;
use fairlock::{Fence, Token};
use std::ffi::{CString, c_char, c_void};
use std::ptr;

/// The statements that fence the transactions of one grant. They have no parameters, and their
/// results need not be read. Free them with fairlock_fence_sql_free().
#[repr(C)]
pub struct fairlock_fence_sql {
    /// Creates the table fairlock_fence. It is the same for every lock.
    pub table: *const c_char,
    /// Records the grant's tokens. Run it once after the acquire, in autocommit mode.
    pub claim: *const c_char,
    /// Run it first in every transaction. It raises an error that contains "stale fencing token"
    /// unless the table has the grant's tokens.
    pub check: *const c_char,
    /// For MySQL, restores the connection's idle limit after the commit or rollback. Otherwise NULL.
    pub reset: *const c_char,
}

impl Drop for fairlock_fence_sql {
    fn drop(&mut self) {
        for statement in [self.table, self.claim, self.check, self.reset] {
            if !statement.is_null() {
                // SAFETY: the pointer came from `CString::into_raw`, and this struct owns it.
                drop(unsafe { CString::from_raw(statement.cast_mut()) });
            }
        }
    }
}

/// Stores in `*sql` the statements that make a database reject this grant's transactions once a
/// later holder has claimed one of its keys. `dialect` is "postgresql", "mysql", "mariadb" or
/// "sqlite". Does not contact the server. See docs/fencing.md, and "Fenced transactions" in
/// docs/semantics.md.
///
/// Errors: FAIRLOCK_FORKED, or FAIRLOCK_INVALID_ARGUMENT if the dialect is unknown or the lock is
/// shared, a permit, released or detached.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_lock_fence_sql(
    lock: Option<&fairlock_lock>,
    dialect: *const c_char,
    sql: *mut *mut fairlock_fence_sql,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `sql` is NULL or writable.
        let sql = required(unsafe { output(sql) }, "sql")?;
        // SAFETY: `dialect` is NULL or a NUL-terminated string.
        let dialect = required(unsafe { args::string(dialect, "dialect") }?, "dialect")?;
        let statements = required(lock, "lock")?.inner.fence_sql(dialect.parse()?)?;
        let owned = |statement: String| {
            let statement = CString::new(statement).expect("keys are written in hexadecimal");
            statement.into_raw().cast_const()
        };
        *sql = Box::into_raw(Box::new(fairlock_fence_sql {
            table: owned(statements.table),
            claim: owned(statements.claim),
            check: owned(statements.check),
            reset: statements.reset.map_or(ptr::null(), owned),
        }));
        Ok(())
    })
}

/// Frees the statements. NULL is ignored.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_fence_sql_free(sql: Option<Box<fairlock_fence_sql>>) {
    drop(sql);
}

/// Records the highest fencing token of each key and rejects lower ones.
///
/// A paused holder can resume after its lease has expired, and only the resource can stop it.
/// Fencing a read-modify-write takes two calls to fairlock_fence_check():
///
/// 1. Check the token before reading. From then on, earlier holders cannot write.
/// 2. Check it again atomically with the write, for example under the resource's mutex.
///
/// Checking only at the write loses updates. A fence is kept in memory; for a database, use
/// fairlock_lock_fence_sql(). See docs/fencing.md and examples/c/protected_resource.c.
pub struct fairlock_fence(Fence);

/// Creates an empty fence. Free it with fairlock_fence_free().
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_fence_new() -> Option<Box<fairlock_fence>> {
    catch_or_default(|| Ok(Some(Box::new(fairlock_fence(Fence::new())))))
}

/// Accepts and records `token` unless a higher one was recorded for `key`.
///
/// Errors: FAIRLOCK_STALE_TOKEN, or FAIRLOCK_INVALID_ARGUMENT if the key or token is out of range.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_check(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
    token: u64,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        Ok(required(fence, "fence")?
            .0
            .check(key, args::token(token)?)?)
    })
}

/// Like fairlock_fence_check(), for the holder of a shared lock. The token is compared only with
/// those of writers, so readers do not reject each other.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_check_shared(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
    token: u64,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        let fence = required(fence, "fence")?;
        Ok(fence.0.check_shared(key, args::token(token)?)?)
    })
}

/// Returns the highest token recorded for `key`, or 0 if there is none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_highest(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
) -> u64 {
    catch_or_default(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        let highest = required(fence, "fence")?.0.highest(key);
        Ok(highest.map_or(0, Token::get))
    })
}

/// Removes the record for a deleted resource. The next token for `key` is always accepted.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fairlock_fence_forget(
    fence: Option<&fairlock_fence>,
    key: *const c_void,
    key_length: usize,
) -> fairlock_status {
    catch(|| {
        // SAFETY: `key` is NULL or readable for `key_length` bytes.
        let key = unsafe { bytes(key, key_length, "key") }?;
        required(fence, "fence")?.0.forget(key);
        Ok(())
    })
}

/// Frees a fence. NULL is ignored.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_fence_free(fence: Option<Box<fairlock_fence>>) {
    drop(fence);
}
