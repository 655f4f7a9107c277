//! Fencing of databases.

use crate::args::{self, output, required};
use crate::error::catch;
use crate::lock::fairlock_lock;
use crate::types::fairlock_status;
use std::ffi::{CString, c_char};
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
    /// Restores the connection's idle limit. Run it on the same connection after the commit or
    /// rollback. It is NULL unless the dialect is "mysql" or "mariadb".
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
        let mut sql = required(unsafe { output(sql) }, "sql")?;
        // SAFETY: `dialect` is NULL or a NUL-terminated string.
        let dialect = required(unsafe { args::string(dialect, "dialect") }?, "dialect")?;
        let lock = required(lock, "lock")?;

        let statements = lock.inner.fence_sql(dialect.parse()?)?;
        let statements = Box::new(fairlock_fence_sql {
            table: into_c_string(statements.table),
            claim: into_c_string(statements.claim),
            check: into_c_string(statements.check),
            reset: statements.reset.map_or(ptr::null(), into_c_string),
        });

        sql.set(Box::into_raw(statements));
        Ok(())
    })
}

/// Converts a statement to a C string. The [`fairlock_fence_sql`] that stores it frees it on drop.
fn into_c_string(statement: String) -> *const c_char {
    let statement = CString::new(statement).expect("keys are written in hexadecimal");
    statement.into_raw().cast_const()
}

/// Frees the statements. NULL is ignored.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_fence_sql_free(sql: Option<Box<fairlock_fence_sql>>) {
    drop(sql);
}
