//! Grants and their ends in brief: which request, and which token. Of nearly all of them a standby never needs to know more,
//! because under load they are over before anybody looks.

use super::news::{GRANTED, GRANTED_WITH_TAG, RELEASED};
use super::reader::Reader;
use super::{Frame, FrameError, Stream};
use crate::engine::{Change, ClaimId, Time};
use crate::protocol::Token;

/// A grant, or the end of one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Brief {
    pub(crate) claim: ClaimId,
    pub(crate) token: Token,
    pub(crate) ended: bool,
}

impl Brief {
    /// What is to be known of a change in brief, if that is enough.
    pub(crate) fn of(change: &Change) -> Option<Brief> {
        let (claim, token, ended) = match change {
            Change::Granted { claim, token, .. } => (*claim, *token, false),
            Change::Released { claim, token } | Change::Expired { claim, token } => {
                (*claim, *token, true)
            }
            Change::Kept { .. }
            | Change::Enqueued { .. }
            | Change::Left { .. }
            | Change::Resent { .. }
            | Change::AttemptRemembered { .. }
            | Change::TermOpened { .. } => return None,
        };
        Some(Brief {
            claim,
            token,
            ended,
        })
    }
}

impl Frame {
    /// Reads the body of a [`Frame::Changes`] in brief. `None` where that does not do: it is another frame or none, or has
    /// changes of other kinds.
    pub(crate) fn in_brief(body: &[u8]) -> Option<((Stream, u64), Vec<Brief>)> {
        let ((stream, first), count, changes) = super::split_changes(body)?;
        let mut from = BriefReader {
            from: Reader::new(changes, Time(0)),
            granted: None,
            high: 0,
        };
        // The shortest change here has eight bytes.
        let mut changes = Vec::with_capacity((count as usize).min(changes.len() / 8));
        for _ in 0..count {
            changes.push(from.change().ok()??);
        }
        from.from
            .rest
            .is_empty()
            .then_some(((stream, first), changes))
    }
}

struct BriefReader<'a> {
    from: Reader<'a>,
    /// The token of the last grant.
    granted: Option<Token>,
    /// The high half of the last token.
    high: u64,
}

impl BriefReader<'_> {
    #[inline(always)]
    fn change(&mut self) -> Result<Option<Brief>, FrameError> {
        let kind = self.from.u8()?;
        if !matches!(kind, 0..=2 | GRANTED | GRANTED_WITH_TAG | RELEASED) {
            return Ok(None);
        }
        let claim = self.from.claim()?;
        let (token, ended) = match kind {
            GRANTED | GRANTED_WITH_TAG => {
                let key = self.from.u8()?;
                self.from.bytes(key.into())?;
                let ahead = self.from.u8()?;
                if kind == GRANTED_WITH_TAG {
                    self.from.u32()?;
                }
                let before = self.granted.ok_or(FrameError::Field("change"))?;
                (before.get().checked_add(ahead.into()), false)
            }
            RELEASED => (Some(self.high << 32 | u64::from(self.from.u32()?)), true),
            0 => {
                self.from.text()?;
                let token = self.from.u64()?;
                self.from.owner_ids()?;
                // Its name and its address.
                self.from.text()?;
                self.from.text()?;
                self.from.tag()?;
                // The lease, and what is left of it.
                self.from.array::<16>()?;
                (Some(token), false)
            }
            _ => (Some(self.from.u64()?), true),
        };
        let token = token
            .and_then(Token::new)
            .ok_or(FrameError::Field("token"))?;
        if !ended {
            self.granted = Some(token);
        }
        // Whoever spells changes does not take the end of a lease for one before.
        if kind != 2 {
            self.high = token.get() >> 32;
        }
        Ok(Some(Brief {
            claim,
            token,
            ended,
        }))
    }
}
