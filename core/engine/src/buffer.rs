//! Encoding into buffers whose memory is used again.

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use std::convert::Infallible;

/// Takes the contents of `buffer` for a send. If its capacity is at most `retained`, the buffer
/// reuses the memory once the driver has dropped the bytes. A larger allocation is given away with
/// the bytes, so that an idle buffer stays small.
pub(crate) fn take(buffer: &mut BytesMut, retained: usize) -> Bytes {
    if buffer.capacity() <= retained {
        buffer.split().freeze()
    } else {
        std::mem::take(buffer).freeze()
    }
}

/// Appends the postcard encoding of `value` to `out`.
pub(crate) fn serialize(value: &impl Serialize, out: &mut impl BufMut) {
    postcard::serialize_with_flavor(value, AppendFlavor(out)).expect("the type is serializable");
}

/// Lets postcard write to the end of an existing buffer.
struct AppendFlavor<'a, B>(&'a mut B);

impl<B: BufMut> postcard::ser_flavors::Flavor for AppendFlavor<'_, B> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // Most slices are small integers, for which a call to `memcpy` costs more than the copy.
        match *bytes {
            [byte] => self.0.put_u8(byte),
            _ => self.0.put_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
