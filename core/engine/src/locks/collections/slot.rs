//! The addresses of values in a [`Slab`](super::Slab).
//!
//! Each kind of value has its own type of slot, so that one cannot be used in place of another.

use std::fmt;

/// The address of a value. Slots are local to a node and are reused.
pub(crate) trait Slot: Copy + Eq + fmt::Debug {
    fn new(number: u32) -> Self;

    fn number(self) -> u32;

    #[inline]
    fn index(self) -> usize {
        self.number() as usize
    }
}

/// The slot of a connection is the public `ConnectionId::index`.
impl Slot for u32 {
    #[inline]
    fn new(number: u32) -> Self {
        number
    }

    #[inline]
    fn number(self) -> u32 {
        self
    }
}

macro_rules! define_slot {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub(crate) struct $name(u32);

        impl Slot for $name {
            #[inline]
            fn new(number: u32) -> Self {
                Self(number)
            }

            #[inline]
            fn number(self) -> u32 {
                self.0
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

define_slot! {
    /// The slot of a key that has a holder or a waiter.
    LockSlot
}

define_slot! {
    /// The slot of a holder or a waiter. A waiter keeps its slot when it is granted.
    RequestSlot
}

define_slot! {
    /// The slot of an interned owner.
    OwnerSlot
}

define_slot! {
    /// The slot of an entry in the deduplication cache.
    DedupSlot
}
