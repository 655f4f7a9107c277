//! Writes certificates for the bindings' tests into the given directory.

#[allow(dead_code, unreachable_pub, reason = "shared with the TLS tests")]
#[path = "../tests/tls/certificates.rs"]
mod certificates;

fn main() {
    let dir = std::env::args_os().nth(1).map(std::path::PathBuf::from);
    let dir = dir.expect("usage: test_certificates DIRECTORY");
    certificates::write_all(|name| dir.join(name));
}
