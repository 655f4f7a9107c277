//! What the client sends in its hello.

use super::types::Config;
use crate::protocol::{ClientId, Hello, NameRef, Request, SecretRef, Token};

pub(super) struct Identity {
    id: ClientId,
    encoded_name: Vec<u8>,
    encoded_secret: Option<Vec<u8>>,
    /// Reported so that a server that has lost its state still issues higher tokens.
    highest_token: Option<Token>,
}

impl Identity {
    pub(super) fn new(config: &Config) -> Identity {
        let mut encoded_name = Vec::new();
        NameRef::encode(&config.name, &mut encoded_name);
        let encoded_secret = config.secret.as_ref().map(|secret| {
            let mut encoded = Vec::new();
            SecretRef::encode(secret, &mut encoded);
            encoded
        });
        Identity {
            id: config.id,
            encoded_name,
            encoded_secret,
            highest_token: None,
        }
    }

    pub(super) fn observe_token(&mut self, token: Token) {
        self.highest_token = self.highest_token.max(Some(token));
    }

    pub(super) fn hello(&self) -> Request<'_> {
        let secret = self.encoded_secret.as_deref();
        Request::Hello(Hello {
            id: Some(self.id),
            name: NameRef::parse(&self.encoded_name).ok(),
            seen: self.highest_token,
            auth: secret.and_then(|secret| SecretRef::parse(secret).ok()),
        })
    }
}
