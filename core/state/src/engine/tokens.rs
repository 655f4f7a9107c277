//! Allocation of fencing tokens: 32 bits of term, 4 bits of node and 28 bits of counter.

use fairlock_protocol::Token;

const TERM_SHIFT: u32 = 32;
const NODE_SHIFT: u32 = 28;
const MAX_COUNTER: u32 = (1 << NODE_SHIFT) - 1;

/// Keeps tokens below 2⁶³.
pub(super) const TERM_END: u32 = 1 << 31;

/// Returns the term in which a token was issued.
pub fn term_of(token: Token) -> u32 {
    (token.get() >> TERM_SHIFT) as u32
}

/// Returns the index in `peers` of the node that issued a token.
pub fn node_of(token: Token) -> u8 {
    (token.get() as u32 >> NODE_SHIFT) as u8
}

/// A range of tokens for one node to issue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Term {
    /// The term, which the caller has made durable.
    pub number: u32,
    /// The node's index in `peers`. Must be below 16.
    pub node: u8,
    /// The counter starts above this value.
    pub first_counter: u32,
}

/// A term does not exceed the highest known term, or is not below 2³¹.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("term {term} cannot follow term {current}")]
pub struct TermError {
    /// The rejected term.
    pub term: u32,
    /// The highest known term.
    pub current: u32,
}

fn check_term(term: u32, current: u32) -> Result<(), TermError> {
    if term <= current || term >= TERM_END {
        return Err(TermError { term, current });
    }
    Ok(())
}

/// Issues increasing tokens. The default has no term and issues none.
#[derive(Default)]
pub(super) struct TokenAllocator {
    term: u32,
    node: u8,
    counter: u32,
    reserved: Option<u32>,
}

impl TokenAllocator {
    pub(super) fn has_term(&self) -> bool {
        self.term != 0
    }

    pub(super) fn start(&mut self, term: Term, highest_term: u32) -> Result<(), TermError> {
        assert!(term.node < 16, "node index {} is out of range", term.node);
        check_term(term.number, highest_term)?;
        *self = Self {
            term: term.number,
            node: term.node,
            counter: term.first_counter,
            reserved: self.reserved.filter(|&next| next > term.number),
        };
        Ok(())
    }

    /// Returns whether `token` is one that this node has yet to issue.
    pub(super) fn is_unissued(&self, token: Token) -> bool {
        let counter = token.get() as u32 & MAX_COUNTER;
        node_of(token) == self.node && (term_of(token), counter) > (self.term, self.counter)
    }

    pub(super) fn needs_next_term(&self) -> bool {
        self.counter > MAX_COUNTER / 2 && self.reserved.is_none()
    }

    pub(super) fn reserve(&mut self, term: u32, highest_term: u32) -> Result<(), TermError> {
        check_term(term, highest_term)?;
        self.reserved = Some(term);
        Ok(())
    }

    /// Returns the next token, switching to the reserved term when the counter is exhausted.
    pub(super) fn allocate(&mut self, highest_term: u32) -> Option<Token> {
        if !self.has_term() {
            return None;
        }
        if self.counter >= MAX_COUNTER {
            // Merged tokens may have overtaken the reservation.
            self.term = self.reserved.take().filter(|&next| next > highest_term)?;
            self.counter = 0;
        }
        self.counter += 1;
        let low = u32::from(self.node) << NODE_SHIFT | self.counter;
        Token::new(u64::from(self.term) << TERM_SHIFT | u64::from(low))
    }
}
