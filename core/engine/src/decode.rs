//! Errors of postcard decoding.

use postcard::{DecodeError, DeserializerError};

/// Why postcard could not decode a value. Its own errors display only the name of a variant.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(&'static str);

impl<P, F> From<DeserializerError<P, F>> for Malformed {
    fn from(error: DeserializerError<P, F>) -> Self {
        Self(match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => "unexpected end of data",
            DeserializerError::Decode(DecodeError::BadVarint) => "integer out of range",
            DeserializerError::Decode(DecodeError::BadBool) => "invalid boolean",
            DeserializerError::Decode(DecodeError::BadOption) => "invalid option tag",
            DeserializerError::Decode(DecodeError::BadUtf8) => "invalid UTF-8",
            DeserializerError::Custom(_) => "unknown variant or invalid value",
            _ => "unsupported encoding",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::de::DeserializeOwned;
    use std::fmt::Debug;

    fn message<T: DeserializeOwned + Debug>(bytes: &[u8]) -> String {
        let error = postcard::from_bytes::<T>(bytes).unwrap_err();
        Malformed::from(error).to_string()
    }

    #[test]
    fn message_names_the_fault() {
        assert_eq!(message::<u64>(&[]), "unexpected end of data");
        // A varint has seven bits in each byte, so this one has 21.
        assert_eq!(message::<u16>(&[0xff, 0xff, 0x7f]), "integer out of range");
        assert_eq!(message::<bool>(&[2]), "invalid boolean");
        assert_eq!(message::<Option<u8>>(&[2]), "invalid option tag");
        // A string starts with its length.
        assert_eq!(message::<String>(&[1, 0xff]), "invalid UTF-8");
        // `Result` has only the variants 0 and 1.
        assert_eq!(
            message::<Result<(), ()>>(&[2]),
            "unknown variant or invalid value"
        );
    }
}
