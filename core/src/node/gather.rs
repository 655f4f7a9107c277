//! One write of the journal for all connections that are ready together. Nothing leaves the node before the journal
//! has it, and each write has its price, however little it holds: a record, and without a tail a system call.
//!
//! ```text
//! each by itself   read a · journal · reply a · read b · journal · reply b · read c · journal · reply c
//! gathered         read a · read b · read c · journal · reply a · reply b · reply c
//! ```
//!
//! Gathered replies lie in their outboxes, and the task of their connection goes behind those that are ready. They
//! leave with the next [`Node::flush_others`], whoever calls it: that task at the latest. So no reply ever waits for a
//! timer or for a request that has not come yet, and a grant that is told to a waiter ends the gathering at once.

use super::state::{Node, now};
use crate::engine::ConnectionId;

/// The replies to so many connections are gathered at most.
const CONNECTIONS: usize = 32;
/// And to so many bytes of requests. With more, clients that pipeline have nothing to do meanwhile.
const REQUEST_BYTES: usize = 4096;
/// No longer replies to one connection are gathered: they are worth a write of their own.
const REPLY_BYTES: usize = 4096;

impl Node {
    /// Ends the turn of a connection without writing anything, if that may save the journal a write. `read` is how many
    /// bytes of requests were handled. Returns whether it has.
    #[inline]
    pub(super) fn gather(&mut self, id: ConnectionId, read: usize) -> bool {
        // Where nobody has a reply, no task would come back for the write.
        let has_replies = !self.replies.is_empty() || !self.touched.is_empty();
        let may_wait = self.engine.has_news_for_journal()
            && has_replies
            && !self.hands_over()
            && self.touched.len() < CONNECTIONS
            && self.gathered_bytes + read <= REQUEST_BYTES
            && self.replies.len() <= REPLY_BYTES;
        if !may_wait {
            return false;
        }
        self.put_replies(id);
        self.gathered_bytes += read;
        self.serving = None;
        self.rearm();
        true
    }

    /// For a step that may replace the state, and with it what the journal has not heard yet: gathered replies tell of
    /// the state as it is. A write can stand still, so the step looks at the clock after this.
    pub(super) fn write_journal_for_gathered(&mut self) {
        if !self.touched.is_empty() {
            self.write_journal(now());
        }
    }
}
