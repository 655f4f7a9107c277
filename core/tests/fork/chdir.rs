//! A server whose process changes its working directory.

use fairlock::Server;
use fairlock_test_support::{RawClient, TempDir, eventually, forked};
use std::env::set_current_dir;

#[test]
fn server_keeps_its_files_after_chdir() {
    forked(|| {
        let dir = TempDir::new("chdir");
        dir.write("secret", "old");
        set_current_dir(dir.path()).unwrap();
        let server = Server::builder()
            .secret_file("secret")
            .start_blocking()
            .unwrap();

        set_current_dir("/").unwrap();
        dir.write("secret", "new");
        server.reload();
        eventually("the new secret", || {
            let reply = RawClient::connect(server.address()).request("H 1 auth=new");
            reply.starts_with("H 1 ")
        });
    });
}
