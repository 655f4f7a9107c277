//! Reads secret files, for clients and servers.

use fairlock_session::config::parse_secrets;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 4 << 20;

/// Returns the secrets in a file. There is at least one. Errors never quote the file.
pub(crate) fn read_secrets(path: &Path) -> io::Result<Vec<String>> {
    parse_secrets(&read_text(path)?).map_err(io::Error::other)
}

/// Reads a file that must be text. Random bytes could contain a line break, which would split them
/// into short secrets.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    let (file, mut bytes) = (File::open(path)?, Vec::new());
    if file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("file exceeds 4 MiB"));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::other("file is not valid UTF-8 text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_binary_file_without_quoting_it() {
        let dir = fairlock_test_support::TempDir::new("secret-file");
        std::fs::write(dir.join("secret"), b"sesame\xff\na").unwrap();
        let error = read_secrets(&dir.join("secret")).unwrap_err().to_string();
        assert!(error.contains("UTF-8") && !error.contains("sesame"));
    }
}
