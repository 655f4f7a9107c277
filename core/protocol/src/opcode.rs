//! Request opcodes.

use crate::codec::Encode;
use bytes::BufMut;

/// The type of a request, encoded as the first letter of its line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Opcode {
    /// `A`
    Acquire,
    /// `R`
    Release,
    /// `K`
    Renew,
    /// `D`
    Attach,
    /// `C`
    Cancel,
    /// `I`
    Inspect,
    /// `W`
    Waiters,
    /// `B`
    Holders,
    /// `O`
    Observe,
    /// `L`
    List,
    /// `H`
    Hello,
    /// `P`
    Ping,
    /// `S`
    Status,
    /// `G`
    Members,
}

impl Opcode {
    /// Returns the letter used on the wire.
    #[must_use]
    pub const fn as_byte(self) -> u8 {
        match self {
            Opcode::Acquire => b'A',
            Opcode::Release => b'R',
            Opcode::Renew => b'K',
            Opcode::Attach => b'D',
            Opcode::Cancel => b'C',
            Opcode::Inspect => b'I',
            Opcode::Waiters => b'W',
            Opcode::Holders => b'B',
            Opcode::Observe => b'O',
            Opcode::List => b'L',
            Opcode::Hello => b'H',
            Opcode::Ping => b'P',
            Opcode::Status => b'S',
            Opcode::Members => b'G',
        }
    }

    /// Looks up an opcode by its letter.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Opcode> {
        Some(match byte {
            b'A' => Opcode::Acquire,
            b'R' => Opcode::Release,
            b'K' => Opcode::Renew,
            b'D' => Opcode::Attach,
            b'C' => Opcode::Cancel,
            b'I' => Opcode::Inspect,
            b'W' => Opcode::Waiters,
            b'B' => Opcode::Holders,
            b'O' => Opcode::Observe,
            b'L' => Opcode::List,
            b'H' => Opcode::Hello,
            b'P' => Opcode::Ping,
            b'S' => Opcode::Status,
            b'G' => Opcode::Members,
            _ => return None,
        })
    }

    pub(crate) fn parse(field: &[u8]) -> Option<Opcode> {
        match field {
            [byte] => Opcode::from_byte(*byte),
            _ => None,
        }
    }

    /// Returns whether the first argument is a key or prefix.
    pub(crate) fn has_key(self) -> bool {
        !matches!(
            self,
            Opcode::Hello | Opcode::Ping | Opcode::Status | Opcode::Members
        )
    }
}

impl Encode for Opcode {
    fn encode(self, out: &mut impl BufMut) {
        out.put_u8(self.as_byte());
    }
}
