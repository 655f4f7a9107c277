//! Writes certificates for the bindings' tests into the given directory.

fn main() {
    let dir = std::env::args_os().nth(1).map(std::path::PathBuf::from);
    let dir = dir.expect("usage: test_certificates DIRECTORY");
    fairlock_test_support::certificates::write_all(&dir);
}
