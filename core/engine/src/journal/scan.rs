//! Finds the frames that follow invalid data, in the journal and in the Raft log. They decide
//! whether that data is a torn write or damage.
//!
//! A frame contains the keys and values of clients, which can look like frames themselves. The scan
//! therefore skips the body of a frame, also if the frame is torn. But a damaged length can make a
//! frame seem to cover the real frames after it. Those are recognized by their numbers, which
//! continue exactly to the end of the file. A file ends where its trailing zeros begin.

use super::format::{FRAME_HEADER_BYTES, declared_frame_len, decode_frame};

/// Iterates over the offsets and bodies of the valid frames, and skips invalid data.
pub struct FrameScan<'a> {
    /// The rest of the file.
    bytes: &'a [u8],
    offset: usize,
    /// Where the trailing zeros begin.
    end: usize,
    /// The number of the frame that ends at `offset`, if there is one and it has a number.
    previous: Option<u64>,
    number_of: fn(&[u8]) -> Option<u64>,
}

impl<'a> FrameScan<'a> {
    /// Scans `bytes`, which follow the frame with the number `previous`, if that is known.
    /// `number_of` returns the number in the body of a frame.
    pub fn new(
        bytes: &'a [u8],
        previous: Option<u64>,
        number_of: fn(&[u8]) -> Option<u64>,
    ) -> Self {
        let last_nonzero = bytes.iter().rposition(|byte| *byte != 0);
        Self {
            bytes,
            offset: 0,
            end: last_nonzero.map_or(0, |last| last + 1),
            previous,
            number_of,
        }
    }

    /// Returns the body of the valid frame at `offset`, and the offset of its end.
    fn frame_at(&self, offset: usize) -> Option<(&'a [u8], usize)> {
        let (body, rest) = decode_frame(&self.bytes[offset..]).ok()?;
        Some((body, self.bytes.len() - rest.len()))
    }

    /// Returns where to continue after the invalid frame at the current offset, which follows the
    /// frame with the number `previous`.
    fn skip_invalid_frame(&self, previous: u64) -> usize {
        let start = self.offset;
        let Some(len) = declared_frame_len(&self.bytes[start..]) else {
            return start + 1;
        };
        let declared_end = start.saturating_add(len).min(self.end);

        let mut offset = start + 1;
        while offset < declared_end {
            // The damage may have destroyed as many further frames as fit before this offset.
            let lowest = previous.saturating_add(2);
            let highest = lowest.saturating_add(((offset - start) / FRAME_HEADER_BYTES) as u64);

            match self.consecutive_frames_at(offset) {
                Some((first, end)) if (lowest..=highest).contains(&first) && end >= self.end => {
                    return offset;
                }
                Some((_, end)) => offset = end,
                None => offset += 1,
            }
        }
        declared_end
    }

    /// Follows the consecutively numbered frames from `offset`. Returns the number of the first,
    /// and the offset at which the last one ends.
    fn consecutive_frames_at(&self, offset: usize) -> Option<(u64, usize)> {
        let (body, mut end) = self.frame_at(offset)?;
        let first = (self.number_of)(body)?;

        let mut last = first;
        while let Some((body, next_end)) = self.frame_at(end)
            && let Some(number) = (self.number_of)(body)
            && last.checked_add(1) == Some(number)
        {
            last = number;
            end = next_end;
        }
        Some((first, end))
    }
}

impl<'a> Iterator for FrameScan<'a> {
    type Item = (usize, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        while self.offset < self.end {
            let offset = self.offset;
            if let Some((body, end)) = self.frame_at(offset) {
                self.offset = end;
                self.previous = (self.number_of)(body);
                return Some((offset, body));
            }

            // A length counts only where a frame is known to start.
            self.offset = match self.previous.take() {
                Some(previous) => self.skip_invalid_frame(previous),
                None => offset + 1,
            };
        }
        None
    }
}
