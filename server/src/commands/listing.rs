//! A compact list of grants.
//!
//! A server does not sort its keys, so a sorted listing must be kept in memory. As a
//! `Vec<HeldLock>`, it would take several times as much memory as the server's own table.

use fairlock::{HeldLock, Token};
use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::mem;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// Stores [`HeldLock`]s, with their times in whole milliseconds as in the protocol.
#[derive(Default)]
pub(super) struct Listing {
    rows: Vec<Row>,
    /// The key of each row, followed by its value.
    bytes: Vec<u8>,
    templates: HashSet<Rc<Template>>,
}

/// The fields that differ between the grants of one client.
struct Row {
    /// A range of [`Listing::bytes`].
    key: Range<usize>,
    /// Equals `key.end` if there is no value. A value is never empty.
    value_end: usize,
    token: Token,
    age_ms: u64,
    remaining_ms: u64,
    /// Zero if the template has no `free_in`.
    free_in_ms: u64,
    template: Rc<Template>,
}

/// A grant whose [`Row`] fields are cleared, so that many rows can share it.
#[derive(PartialEq, Eq)]
struct Template(HeldLock);

impl Hash for Template {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Template(grant) = self;
        (&grant.address, &grant.name, &grant.user).hash(state);
        (grant.mode.limit(), grant.mode.weight()).hash(state);
        (grant.holders, grant.held_weight, grant.waiters).hash(state);
    }
}

impl Listing {
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn push(&mut self, mut grant: HeldLock) {
        let key_start = self.bytes.len();
        self.bytes.extend(mem::take(&mut grant.key_bytes));
        let key = key_start..self.bytes.len();
        let value = grant.value_bytes.take();
        self.bytes.extend(value.unwrap_or_default());

        let placeholder = Token::new(1).expect("a valid token");
        let token = mem::replace(&mut grant.token, placeholder);
        let age = mem::take(&mut grant.age);
        let remaining = mem::take(&mut grant.remaining);
        let free_in = grant.free_in.as_mut().map(mem::take).unwrap_or_default();
        let template = self.intern(Template(grant));

        self.rows.push(Row {
            key,
            value_end: self.bytes.len(),
            token,
            age_ms: age.as_millis() as u64,
            remaining_ms: remaining.as_millis() as u64,
            free_in_ms: free_in.as_millis() as u64,
            template,
        });
    }

    /// Returns the shared copy of `template`.
    fn intern(&mut self, template: Template) -> Rc<Template> {
        if let Some(known) = self.templates.get(&template) {
            return known.clone();
        }

        let template = Rc::new(template);
        self.templates.insert(template.clone());
        template
    }

    /// Sorts the grants by key, and those of one key by token.
    pub(super) fn sort(&mut self) {
        let order = |row: &Row| (&self.bytes[row.key.clone()], row.token);
        self.rows.sort_unstable_by_key(order);
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = HeldLock> {
        self.rows.iter().map(|row| self.grant(row))
    }

    fn grant(&self, row: &Row) -> HeldLock {
        let value = &self.bytes[row.key.end..row.value_end];

        let mut grant = row.template.0.clone();
        grant.key_bytes = self.bytes[row.key.clone()].to_vec();
        grant.value_bytes = (!value.is_empty()).then(|| value.to_vec());
        grant.token = row.token;
        grant.age = Duration::from_millis(row.age_ms);
        grant.remaining = Duration::from_millis(row.remaining_ms);
        if let Some(free_in) = &mut grant.free_in {
            *free_in = Duration::from_millis(row.free_in_ms);
        }
        grant
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_grants_unchanged_and_sorted() {
        // Get a `HeldLock` from a real server, and derive others from it.
        let builder = fairlock::Server::builder()
            .listen("127.0.0.1:0")
            .ephemeral();
        let server = builder.start_blocking().unwrap();
        let client = fairlock::blocking::Client::new(server.address()).unwrap();
        let _lock = client.acquire("a").unwrap();
        let first = client.locks("", None, 1).unwrap().locks.remove(0);

        let mut same_key = first.clone();
        same_key.token = Token::new(first.token.get() + 1).unwrap();
        same_key.value_bytes = Some(b"z".to_vec());
        same_key.age = Duration::from_millis(1234);

        let mut other_client = first.clone();
        other_client.free_in = Some(Duration::from_millis(5678));
        other_client.key_bytes = b"a\xff".to_vec();
        other_client.name = Some(b"other".to_vec());

        let grants = [first, same_key, other_client];
        let mut listing = Listing::default();
        for grant in grants.iter().rev() {
            listing.push(grant.clone());
        }
        listing.sort();

        assert_eq!(Vec::from_iter(listing.iter()), grants);
        assert_eq!(listing.templates.len(), 2);
    }
}
