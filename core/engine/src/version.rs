//! The version of this release, and of the formats that it supports.
//!
//! One *format version* covers records, snapshots, files and the peer messages of both modes. It is
//! independent of the client protocol. `docs/formats.md` describes how to add one.

use std::fmt;

/// The version of the software.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The format versions that this release reads and offers to peers. It writes the highest.
pub const FORMATS: Formats = Formats {
    lowest: 1,
    highest: 1,
};

/// An inclusive range of format versions. Displays in its wire form, `1-2`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Formats {
    /// The oldest version.
    pub lowest: u32,
    /// The newest version.
    pub highest: u32,
}

impl Formats {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (lowest, highest) = text.split_once('-')?;
        Some(Self {
            lowest: lowest.parse().ok()?,
            highest: highest.parse().ok()?,
        })
    }

    pub(crate) fn contains(self, version: u32) -> bool {
        (self.lowest..=self.highest).contains(&version)
    }

    /// Returns the highest version that is in both ranges.
    pub(crate) fn negotiate(self, other: Self) -> Option<u32> {
        let version = self.highest.min(other.highest);
        (self.contains(version) && other.contains(version)).then_some(version)
    }
}

impl fmt::Display for Formats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.lowest, self.highest)
    }
}

/// A file has a format version outside [`FORMATS`]. That is not damage, so no message may advise
/// deleting the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "unsupported format version {0}, fairlock {RELEASE} reads {FORMATS}; keep the files, and run \
     the release that wrote them"
)]
pub struct UnsupportedFormat(pub u32);

/// Returns the first line of a file of this `kind`, such as `journal`.
pub fn header(kind: &str) -> String {
    format!("fairlock {kind}, version {}\n", FORMATS.highest)
}

/// Returns the bytes that follow the first line, or `None` if that is not a [`header`] for `kind`.
///
/// # Errors
///
/// The header names a version that this release cannot read.
pub fn strip_header<'a>(kind: &str, file: &'a [u8]) -> Result<Option<&'a [u8]>, UnsupportedFormat> {
    let Some((version, rest)) = parse_header(kind, file) else {
        return Ok(None);
    };
    if !FORMATS.contains(version) {
        return Err(UnsupportedFormat(version));
    }
    Ok(Some(rest))
}

/// Returns the version in the first line, and the bytes that follow that line.
fn parse_header<'a>(kind: &str, file: &'a [u8]) -> Option<(u32, &'a [u8])> {
    let rest = file.strip_prefix(format!("fairlock {kind}, version ").as_bytes())?;
    let len = rest.iter().position(|byte| *byte == b'\n')?;
    let version = str::from_utf8(&rest[..len]).ok()?.parse().ok()?;
    Some((version, &rest[len + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_highest_common_version() {
        for (one, other, expected) in [
            ("1-1", "1-2", Some(1)),
            ("1-3", "2-4", Some(3)),
            ("2-2", "1-3", Some(2)),
            ("1-1", "2-3", None),
            ("1-3", "3-1", None),
        ] {
            let one = Formats::parse(one).unwrap();
            let other = Formats::parse(other).unwrap();

            assert_eq!(one.negotiate(other), expected, "{one} {other}");
            assert_eq!(other.negotiate(one), expected, "{other} {one}");
        }
    }
}
