//! Servers with a users file.

mod passwords;
mod permissions;
mod reload;

use crate::nodes::server_with;
use fairlock::Server;
use fairlock_test_support::{RawClient, TempDir};
use std::path::PathBuf;

/// A temporary users file, deleted on drop.
pub(crate) struct UsersFile(TempDir);

impl UsersFile {
    pub(crate) fn new(name: &str, text: &str) -> UsersFile {
        let file = UsersFile(TempDir::new(name));
        file.write(text);
        file
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.join("users.toml")
    }

    fn write(&self, text: &str) {
        self.0.write("users.toml", text);
    }

    /// Starts a server with these users, and with `secret` as its shared secret.
    pub(crate) fn server(&self, secret: Option<&str>) -> Server {
        server_with(|settings| {
            settings.users_file = Some(self.path());
            settings.secret = secret.map(fairlock::server::Secret::new);
        })
    }
}

/// Returns an entry of a users file, with the password `of-{name}`.
pub(crate) fn user(name: &str, key_prefixes: &[&str], permissions: &[&str]) -> String {
    format!(
        "[[user]]\nname = \"{name}\"\nsecret = \"of-{name}\"\n\
         key_prefixes = {key_prefixes:?}\npermissions = {permissions:?}\n"
    )
}

/// Returns the client ID that repeats the hex digit `digit`.
pub(crate) fn client_id(digit: char) -> String {
    const CLIENT_ID_DIGITS: usize = 32;

    digit.to_string().repeat(CLIENT_ID_DIGITS)
}

/// Logs in as the [`user`] `name`, with a client ID that repeats `digit`.
fn hello(server: &Server, name: &str, digit: char) -> RawClient {
    let mut client = RawClient::connect(server.address());
    let id = client_id(digit);
    let reply = client.request(&format!("H 1 id={id} name={name} auth={name}:of-{name}"));
    assert!(reply.starts_with("H 1 role=active"), "{reply}");
    client
}
