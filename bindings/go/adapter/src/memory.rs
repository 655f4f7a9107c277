//! Byte strings that cross the boundary, as an address in the upper 32 bits and a length in the
//! lower 32 bits.

use std::marker::PhantomData;
use std::ptr;

/// Bytes that Go has written to an allocation from [`allocate`]. Zero is the empty string.
///
/// Dropping an `Input` leaks the allocation, so an export should consume each of its inputs.
#[repr(transparent)]
pub(crate) struct Input(u64);

impl Input {
    /// Takes ownership of the allocation.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        let address = (self.0 >> 32) as usize;
        let len = self.0 as u32 as usize;
        if len == 0 {
            return Vec::new();
        }

        let bytes = ptr::slice_from_raw_parts_mut(ptr::with_exposed_provenance_mut(address), len);
        // SAFETY: Go passes each result of `allocate` to exactly one export.
        unsafe { Box::<[u8]>::from_raw(bytes) }.into()
    }

    /// Returns `None` for the empty string, which is Go's unset value.
    pub(crate) fn non_empty(self) -> Option<Vec<u8>> {
        let bytes = self.into_bytes();
        (!bytes.is_empty()).then_some(bytes)
    }

    /// Like [`Self::non_empty`], but decodes the bytes and replaces invalid UTF-8.
    pub(crate) fn text(self) -> Option<String> {
        let bytes = self.non_empty()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Bytes that Go may read until the import that receives them returns.
#[repr(transparent)]
pub(crate) struct Output<'a>(u64, PhantomData<&'a [u8]>);

/// Lets Go read `bytes` without copying them.
pub(crate) fn lend(bytes: &(impl AsRef<[u8]> + ?Sized)) -> Output<'_> {
    Output(pack(bytes.as_ref()), PhantomData)
}

/// Go receives `None` as the empty string.
pub(crate) fn lend_optional(bytes: Option<&(impl AsRef<[u8]> + ?Sized)>) -> Output<'_> {
    bytes.map_or(lend(""), lend)
}

/// Allocates `len` bytes for Go to fill and pass to an export.
#[unsafe(no_mangle)]
extern "C" fn allocate(len: u32) -> Input {
    let bytes = vec![0; len as usize].into_boxed_slice();
    Input(pack(Box::into_raw(bytes)))
}

fn pack(bytes: *const [u8]) -> u64 {
    let address = bytes.cast::<u8>().expose_provenance() as u64;
    (address << 32) | bytes.len() as u64
}
