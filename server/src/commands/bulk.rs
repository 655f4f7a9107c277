//! Ends the grants that match `--prefix` and `--user`, for `release --force` and `evict`.
//!
//! Each grant is ended by its token, so that a grant made after the scan is never affected.

use super::listing::Listing;
use super::locks::print_table;
use super::pipeline::pipeline;
use super::scan::{Selection, scan};
use crate::exit::{self, Failure};
use crate::values::KeyArg;
use fairlock::__internal::DEFAULT_ROWS;
use fairlock::{Call, Client, Error, HeldLock};
use std::io::{self, Write};

/// Returns the matching grants. Fails with [`exit::LOST`] if there are none.
pub(super) fn select(
    client: &Client,
    prefix: Option<&KeyArg>,
    user: Option<&str>,
) -> Result<Listing, Failure> {
    let selection = Selection {
        prefix: prefix.map_or(&[], KeyArg::bytes),
        only_waiting: false,
        all_holders: true,
        user,
    };
    let grants = scan(client, &selection)?;
    if grants.is_empty() {
        return Err(Failure::new(exit::LOST, "no held lock matches"));
    }
    Ok(grants)
}

/// Lists the grants that `--yes` would end, followed by `advice` and their number.
pub(super) fn preview(grants: &Listing, advice: &str) -> Result<u8, Failure> {
    print_table(grants)?;
    exit::report(format_args!("{advice} ({})", grants.len()));
    Ok(exit::OK)
}

/// The results of the calls that have succeeded, and the error of the first that has not.
pub(super) struct Results<T> {
    pub(super) values: Vec<T>,
    first_error: Option<Error>,
}

impl<T: Send + 'static> Results<T> {
    /// Makes a call for each of `grants`. The calls are pipelined in batches, and stop after the
    /// first batch that has an error.
    pub(super) fn collect(grants: &Listing, call: impl Fn(&HeldLock) -> Call<T>) -> Self {
        let mut values = Vec::new();
        let mut first_error = None;
        let mut calls = grants.iter().map(|grant| call(&grant));
        while calls.len() > 0 && first_error.is_none() {
            let batch = calls.by_ref().take(DEFAULT_ROWS as usize);
            for result in pipeline(batch) {
                match result {
                    Ok(value) => values.push(value),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
        }
        Self {
            values,
            first_error,
        }
    }

    /// Prints `summary`, and then fails if a call has.
    pub(super) fn report(self, summary: &str) -> Result<u8, Failure> {
        exit::ignore_broken_pipe(writeln!(io::stdout(), "{summary}"))?;
        match self.first_error {
            Some(error) => Err(error.into()),
            None => Ok(exit::OK),
        }
    }
}
