//! Changes as journals and standbys are told them, shorter than in a part of the state: under load most of them are
//! grants that differ from the one before them in little, and their ends.
//!
//! ```text
//!  9  claim  key  token − the one before                  the same owner, lease and time left; no tag
//! 10  claim  key  token − the one before  tag's number    the same, its first attempt
//! 11  claim  low half of the token                        released; the high half as before
//! ```
//!
//! A byte of a file costs the system several times as much as one of a link, so a journal has *terse* forms beside these.
//! They have three bytes for the claim, and leave out what a key begins with like the one before:
//!
//! ```text
//! 12  claim  bytes in common  rest of the key                as 9, with the next token
//! 13  claim  bytes in common  rest of the key  tag's number  as 10, with the next token
//! 14  claim  token − the one released before                 released
//! ```

use super::reader::Reader;
use super::writer::Writer;
use super::{FrameError, Stream};
use crate::engine::{Change, ClaimId, Holding, News, Owner, Time};
use crate::protocol::{Key, KeyRef, Millis, Tag, Token};
use std::ptr;
use std::sync::Arc;

pub(super) const GRANTED: u8 = 9;
pub(super) const GRANTED_WITH_TAG: u8 = 10;
pub(super) const RELEASED: u8 = 11;
const TERSE_GRANTED: u8 = 12;
const TERSE_GRANTED_WITH_TAG: u8 = 13;
const TERSE_RELEASED: u8 = 14;

/// The claims that fit into a terse form.
const TERSE_CLAIMS: u32 = 1 << 24;

/// Where the number of changes stands in a frame of them: behind its kind, the stream, and the first number.
const COUNT_AT: usize = 1 + 5 + 8;

/// Writes the body of a [`Frame::Changes`](super::Frame::Changes) change by change.
pub(crate) struct NewsWriter<'a> {
    to: Writer<'a>,
    begin: usize,
    count: u32,
    /// What the last grant was like.
    owner: *const Owner,
    token: u64,
    lease: Millis,
    left: u64,
    /// The high half of the last token.
    high: u64,
    /// Whether the terse forms are used. For them: how the key of the last grant begins, and the last token released.
    terse: bool,
    key: [u8; 24],
    released: u64,
}

impl<'a> NewsWriter<'a> {
    pub(crate) fn begin(
        now: Time,
        (stream, first): (Stream, u64),
        out: &'a mut Vec<u8>,
    ) -> NewsWriter<'a> {
        let begin = out.len();
        let mut to = Writer { out, now };
        to.u8(14);
        to.stream(stream);
        to.u64(first);
        to.u32(0);
        NewsWriter {
            to,
            begin,
            count: 0,
            owner: ptr::null(),
            token: 0,
            lease: Millis(0),
            left: 0,
            high: 0,
            terse: false,
            key: [0; 24],
            released: 0,
        }
    }

    /// For a journal.
    pub(crate) fn terse(self) -> NewsWriter<'a> {
        NewsWriter {
            terse: true,
            ..self
        }
    }

    /// Ends the frame. Returns how many changes it has.
    pub(crate) fn end(self) -> u32 {
        let at = self.begin + COUNT_AT;
        self.to.out[at..at + 4].copy_from_slice(&self.count.to_le_bytes());
        self.count
    }

    #[inline(always)]
    pub(crate) fn news(&mut self, news: News<'_>) {
        self.count += 1;
        match news {
            News::Granted(held) => self.granted(&held),
            News::Change(Change::Released { claim, token }) => {
                self.released(claim.number(), *token);
            }
            News::Change(change) => self.change(change),
        }
    }

    #[inline(never)]
    fn change(&mut self, change: &Change) {
        match change {
            Change::Granted {
                claim,
                key,
                token,
                owner,
                tag,
                lease,
                ends,
            } => self.granted(&Holding {
                claim: *claim,
                key: key.as_ref(),
                token: *token,
                owner,
                tag: *tag,
                lease: *lease,
                ends: *ends,
            }),
            change => self.to.change(change),
        }
    }

    #[inline(always)]
    fn granted(&mut self, held: &Holding<'_>) {
        let token = held.token.get();
        let left = self.to.left(held.ends);
        let ahead = token.wrapping_sub(self.token);
        let key = held.key.encoded();
        let number = match held.tag {
            None => Some(0),
            Some(tag) if tag.attempt == 0 => u32::try_from(tag.number).ok(),
            Some(_) => None,
        };
        let like_before = ptr::eq(Arc::as_ptr(held.owner), self.owner)
            && (held.lease, left) == (self.lease, self.left)
            && (1..256).contains(&ahead)
            && key.len() < 256;
        self.token = token;
        self.high = token >> 32;
        let claim = held.claim.number();
        let common = self.terse.then(|| self.note_key(held.key));
        match (number, common) {
            (Some(number), Some(common)) if like_before && ahead == 1 && claim < TERSE_CLAIMS => {
                let kind = match held.tag {
                    None => TERSE_GRANTED,
                    Some(_) => TERSE_GRANTED_WITH_TAG,
                };
                let [a, b, c, _] = claim.to_le_bytes();
                let rest = &key[common..];
                let head = [kind, a, b, c, common as u8, rest.len() as u8];
                self.to.out.extend_from_slice(&head);
                self.to.out.extend_from_slice(rest);
                if held.tag.is_some() {
                    self.to.u32(number);
                }
            }
            (Some(number), _) if like_before => {
                let kind = match held.tag {
                    None => GRANTED,
                    Some(_) => GRANTED_WITH_TAG,
                };
                let [a, b, c, d] = claim.to_le_bytes();
                let head = [kind, a, b, c, d, key.len() as u8];
                let [e, f, g, h] = number.to_le_bytes();
                let tail = [ahead as u8, e, f, g, h];
                self.to.out.extend_from_slice(&head);
                self.to.out.extend_from_slice(key);
                match held.tag {
                    None => self.to.u8(ahead as u8),
                    Some(_) => self.to.out.extend_from_slice(&tail),
                }
            }
            _ => self.granted_at_length(*held, left),
        }
    }

    /// Records `key` and returns the length of the prefix it shares with the previous key, up to 24.
    fn note_key(&mut self, key: KeyRef<'_>) -> usize {
        let key = key.encoded();
        let shared = (key.iter().zip(&self.key))
            .take_while(|(a, b)| a == b)
            .count();
        // The padding never matches, because an encoded key contains no zero byte.
        let len = key.len().min(self.key.len());
        self.key.fill(0);
        self.key[..len].copy_from_slice(&key[..len]);
        shared
    }

    #[inline(never)]
    fn granted_at_length(&mut self, held: Holding<'_>, left: u64) {
        self.owner = Arc::as_ptr(held.owner);
        (self.lease, self.left) = (held.lease, left);
        self.to.holding(&held);
    }

    #[inline(always)]
    fn released(&mut self, claim: u32, token: Token) {
        let token = token.get();
        let [a, b, c, d] = claim.to_le_bytes();
        let ahead = token.wrapping_sub(std::mem::replace(&mut self.released, token));
        let high = std::mem::replace(&mut self.high, token >> 32);
        if self.terse
            && claim < TERSE_CLAIMS
            && let Ok(ahead) = i16::try_from(ahead.cast_signed())
        {
            let [e, f] = ahead.to_le_bytes();
            let fields = [TERSE_RELEASED, a, b, c, e, f];
            self.to.out.extend_from_slice(&fields);
        } else if high == self.high {
            let [e, f, g, h] = (token as u32).to_le_bytes();
            let fields = [RELEASED, a, b, c, d, e, f, g, h];
            self.to.out.extend_from_slice(&fields);
        } else {
            let [e, f, g, h, i, j, k, l] = token.to_le_bytes();
            let fields = [1, a, b, c, d, e, f, g, h, i, j, k, l];
            self.to.out.extend_from_slice(&fields);
        }
    }
}

/// What the changes before were like, for whoever reads them.
#[derive(Clone, Debug, Default)]
pub(super) struct Before {
    granted: Option<(Arc<Owner>, Token, Millis, Time)>,
    key: Option<Key>,
    released: u64,
    high: u64,
}

impl Before {
    /// A change has been read that was told at length.
    pub(super) fn note(&mut self, change: &Change) {
        match change {
            Change::Granted {
                key,
                owner,
                token,
                lease,
                ends,
                ..
            } => {
                self.granted = Some((owner.clone(), *token, *lease, *ends));
                self.key = Some(key.clone());
                self.high = token.get() >> 32;
            }
            Change::Released { token, .. } => self.note_released(*token),
            Change::Expired { .. }
            | Change::Kept { .. }
            | Change::Enqueued { .. }
            | Change::Left { .. }
            | Change::Resent { .. }
            | Change::AttemptRemembered { .. }
            | Change::TermOpened { .. } => {}
        }
    }

    fn note_released(&mut self, token: Token) {
        self.released = token.get();
        self.high = token.get() >> 32;
    }
}

impl Reader<'_> {
    /// Reads a change of a kind that is none of those told at length.
    pub(super) fn short_change(&mut self, kind: u8) -> Result<Change, FrameError> {
        match kind {
            GRANTED | GRANTED_WITH_TAG => {
                let claim = self.claim()?;
                let length = self.u8()?;
                let key = self.key_of(length.into())?;
                let ahead = self.u8()?;
                self.granted_as_before(claim, key, ahead, kind == GRANTED_WITH_TAG)
            }
            TERSE_GRANTED | TERSE_GRANTED_WITH_TAG => {
                let claim = self.terse_claim()?;
                let key = self.terse_key()?;
                self.granted_as_before(claim, key, 1, kind == TERSE_GRANTED_WITH_TAG)
            }
            RELEASED => {
                let claim = self.claim()?;
                let token = self.before.high << 32 | u64::from(self.u32()?);
                self.released(claim, token)
            }
            TERSE_RELEASED => {
                let claim = self.terse_claim()?;
                let ahead = i16::from_le_bytes(self.array()?);
                let token = self.before.released.wrapping_add_signed(ahead.into());
                self.released(claim, token)
            }
            _ => Err(FrameError::Field("change")),
        }
    }

    fn terse_claim(&mut self) -> Result<ClaimId, FrameError> {
        let [a, b, c] = self.array()?;
        ClaimId::from_number(u32::from_le_bytes([a, b, c, 0])).ok_or(FrameError::Field("claim"))
    }

    fn terse_key(&mut self) -> Result<Key, FrameError> {
        let [common, rest] = self.array()?;
        let rest = self.bytes(rest.into())?;
        let before = self.before.key.as_ref();
        let common = before.and_then(|key| key.encoded().get(..common.into()));
        let spelling = [common.ok_or(FrameError::Field("key"))?, rest].concat();
        Reader::new(&spelling, self.now).key_of(spelling.len())
    }

    /// Reads the tag, if it has one, of a grant whose token is so far `ahead` of the one before.
    fn granted_as_before(
        &mut self,
        claim: ClaimId,
        key: Key,
        ahead: u8,
        has_tag: bool,
    ) -> Result<Change, FrameError> {
        let tag = match has_tag {
            false => None,
            true => Some(Tag::first(self.u32()?.into())),
        };
        let granted = self.before.granted.as_mut();
        let (owner, before, lease, ends) = granted.ok_or(FrameError::Field("change"))?;
        let token = before.get().checked_add(ahead.into()).and_then(Token::new);
        let token = token.ok_or(FrameError::Field("token"))?;
        *before = token;
        self.before.high = token.get() >> 32;
        self.before.key = Some(key.clone());
        Ok(Change::Granted {
            claim,
            key,
            token,
            owner: owner.clone(),
            tag,
            lease: *lease,
            ends: *ends,
        })
    }

    fn released(&mut self, claim: ClaimId, token: u64) -> Result<Change, FrameError> {
        let token = Token::new(token).ok_or(FrameError::Field("token"))?;
        self.before.note_released(token);
        Ok(Change::Released { claim, token })
    }
}
