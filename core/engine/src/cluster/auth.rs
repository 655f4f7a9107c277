//! Mutual authentication of peers, in both cluster modes. The secret never crosses the wire.
//!
//! ```text
//! > J nonce=...
//! < J nonce=...
//! > J <request> proof=...
//! < J <verdict> proof=...
//! ```
//!
//! The dialer sends the lines marked `>`, and the listener those marked `<`. The first line is the
//! *greeting*, whose `J` distinguishes a peer from a client, and the second is the *challenge*.
//!
//! A proof is the HMAC-BLAKE2s, keyed with the cluster secret, of the sender's direction and all
//! lines up to ` proof=`. A cluster without a secret uses the empty key. [`super::handshake`]
//! defines the request, which names both nodes, and the verdict. The format version is negotiated
//! in those two messages, so that this exchange never has to change.
//!
//! - The nonces prevent replay, and the direction prevents reflection.
//! - The dialer proves first. A stranger that connects receives only a nonce and an ordinary error
//!   reply, and so has nothing to test guesses against offline.
//! - A stranger that listens at a peer's former address receives a proof. It cannot use the proof
//!   with other nodes, because only the node that the request names accepts it.
//!
//! The frames that follow are not authenticated. Only TLS protects against an attacker that
//! forwards the connection to the intended node.

use super::handshake::{HandshakeVerdict, PeerHandshake, field, sanitize};
use super::io::DialError;
use crate::secret::Secret;
use blake2::{Blake2s256, Digest};
use fairlock_protocol::{Reply, split_line};
use hmac::{KeyInit, Mac, SimpleHmac};

const PROOF_FIELD: &str = " proof=";
/// The length of a nonce or a proof on the wire.
const HEX_LEN: usize = 64;
/// The bytes that a line has besides its request or verdict, including the newline.
pub(super) const FRAMING_BYTES: usize = "J ".len() + PROOF_FIELD.len() + HEX_LEN + 1;

/// Unpredictable bytes for one handshake.
pub type Nonce = [u8; 32];

/// Derives nonces from the entropy that the driver supplies at startup.
pub struct NonceSource {
    seed: [u8; 32],
    counter: u64,
}

impl NonceSource {
    /// Creates a source. `seed` must be random, secret and used for nothing else.
    pub fn new(seed: [u8; 32]) -> Self {
        Self { seed, counter: 0 }
    }

    pub(crate) fn generate(&mut self) -> Nonce {
        self.counter += 1;
        let hasher = Blake2s256::new_with_prefix(self.seed);
        hasher
            .chain_update(self.counter.to_le_bytes())
            .finalize()
            .into()
    }
}

/// Returns whether the first line of a connection is from a peer.
pub(crate) fn is_greeting(line: &[u8]) -> bool {
    line.starts_with(b"J ")
}

/// The sender of a proof.
#[derive(Clone, Copy)]
enum Direction {
    FromDialer,
    FromListener,
}

/// The lines of a handshake so far, in both directions.
#[derive(Default)]
struct Transcript(Vec<u8>);

impl Transcript {
    /// Adds a line, and returns it with its newline.
    fn push(&mut self, line: &[u8]) -> Vec<u8> {
        let line = [line, b"\n"].concat();
        self.0.extend_from_slice(&line);
        line
    }

    fn send_nonce(&mut self, nonce: Nonce) -> Vec<u8> {
        self.push(format!("J nonce={}", hex(&nonce)).as_bytes())
    }

    /// Adds the line with the other side's nonce. Returns `None` if it has no valid nonce.
    fn receive_nonce(&mut self, line: &[u8]) -> Option<()> {
        let nonce = field(fields(line)?, "nonce")?;
        if nonce.len() != HEX_LEN {
            return None;
        }

        self.push(line);
        Some(())
    }

    /// Returns the proof for a line with `fields` that follows the lines so far.
    fn proof(&self, secret: Option<&Secret>, direction: Direction, fields: &str) -> String {
        let label = match direction {
            Direction::FromDialer => "fairlock dialer\n",
            Direction::FromListener => "fairlock listener\n",
        };
        let mac = hmac(secret, label)
            .chain_update(&self.0)
            .chain_update("J ")
            .chain_update(fields);
        hex(&mac.finalize().into_bytes())
    }

    /// Adds a line with `fields` and their proof, and returns it.
    fn send_proof(&mut self, secret: Option<&Secret>, from: Direction, fields: &str) -> Vec<u8> {
        let proof = self.proof(secret, from, fields);
        self.push(format!("J {fields}{PROOF_FIELD}{proof}").as_bytes())
    }

    /// If the proof in `line` is valid, adds the line and returns its fields. Otherwise, the
    /// transcript is unchanged, so the caller can try another secret.
    fn receive_proof<'a>(
        &mut self,
        secret: Option<&Secret>,
        from: Direction,
        line: &'a [u8],
    ) -> Option<&'a str> {
        let (fields, given) = fields(line)?.rsplit_once(PROOF_FIELD)?;
        // The expected proof is wrapped in a `Secret` for its constant-time comparison.
        let expected = Secret::new(self.proof(secret, from, fields));
        if !expected.matches(given.as_bytes()) {
            return None;
        }

        self.push(line);
        Some(fields)
    }
}

/// Returns the fields of a handshake line. They are printable ASCII, so errors may quote them.
fn fields(line: &[u8]) -> Option<&str> {
    let text = str::from_utf8(line).ok()?.strip_prefix("J ")?;
    let printable = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    printable.then_some(text)
}

/// Returns the ALPN name that marks a TLS dial to `address` as coming from a peer (Limits 9).
///
/// The name is sent in the clear, so it is derived from the address as well as the secret. A
/// stranger that listens at one node's former address thus learns no name that another node
/// accepts.
pub fn alpn_name(secret: Option<&Secret>, address: &str) -> Vec<u8> {
    let mac = hmac(secret, "fairlock alpn\n").chain_update(address);
    hex(&mac.finalize().into_bytes()).into_bytes()
}

/// Returns the digest by which peers compare their `credentials` (Authorization 14).
pub(crate) fn credentials_digest(secret: &Secret, credentials: &[u8]) -> u64 {
    let mac = hmac(Some(secret), "fairlock credentials\n").chain_update(credentials);
    let bytes = mac.finalize().into_bytes();
    u64::from_le_bytes(std::array::from_fn(|index| bytes[index]))
}

/// Starts an HMAC. Each purpose has its own `label`.
fn hmac(secret: Option<&Secret>, label: &str) -> SimpleHmac<Blake2s256> {
    SimpleHmac::new_from_slice(secret.map_or(&[], Secret::as_bytes))
        .expect("HMAC accepts a key of any length")
        .chain_update(label)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The dialer's side of a handshake.
pub struct OutboundHandshake {
    secret: Option<Secret>,
    transcript: Transcript,
    /// The request to send with the proof, or `None` once it has been sent.
    request: Option<String>,
    /// The received bytes of the current line.
    input: Vec<u8>,
}

/// The dialer's next action.
#[derive(PartialEq, Eq, Debug)]
pub enum HandshakeStep {
    /// Wait for more input.
    Receive,
    /// Send these bytes, and wait for more input.
    Send(Vec<u8>),
    /// The listener has proved the secret, and this is its answer.
    Done(HandshakeVerdict),
}

impl OutboundHandshake {
    /// Starts a handshake, and returns the first bytes to send.
    pub fn start(
        secret: Option<Secret>,
        nonce: Nonce,
        request: &PeerHandshake<'_>,
    ) -> (Self, Vec<u8>) {
        let mut transcript = Transcript::default();
        let greeting = transcript.send_nonce(nonce);
        let handshake = Self {
            secret,
            transcript,
            request: Some(request.to_string()),
            input: Vec::new(),
        };
        (handshake, greeting)
    }

    /// Handles received bytes, and returns the next action. The listener's first line is answered
    /// with the request and its proof, and the second line completes the handshake.
    ///
    /// # Errors
    /// Fails if the listener is no fairlock server, or answers without proving the secret.
    pub fn receive(&mut self, data: &[u8]) -> Result<HandshakeStep, DialError> {
        let stranger = || DialError::Unresolved("not a fairlock server".to_owned());

        self.input.extend_from_slice(data);
        let Some((line, _)) = split_line(&self.input).map_err(|_| stranger())? else {
            return Ok(HandshakeStep::Receive);
        };

        // An error reply has no proof, so anyone could have sent it. Report it as a failed dial
        // rather than as a verdict, because a verdict can exclude this node (Misconfiguration 3).
        if let Some(Reply::Error { text, .. }) = Reply::parse(line) {
            return Err(DialError::Rejected(sanitize(text)));
        }

        let secret = self.secret.as_ref();
        if let Some(request) = self.request.take() {
            self.transcript.receive_nonce(line).ok_or_else(stranger)?;
            // The listener sends nothing more until it has the proof, so the buffer holds only the
            // challenge.
            self.input.clear();
            let proof_line = self
                .transcript
                .send_proof(secret, Direction::FromDialer, &request);
            return Ok(HandshakeStep::Send(proof_line));
        }

        let unproved = || DialError::Rejected("peer did not prove the cluster secret".to_owned());
        let fields = self
            .transcript
            .receive_proof(secret, Direction::FromListener, line)
            .ok_or_else(unproved)?;
        let verdict = HandshakeVerdict::parse(fields).ok_or_else(stranger)?;
        Ok(HandshakeStep::Done(verdict))
    }
}

/// The listener's side of a handshake, while it waits for the dialer's proof.
#[derive(Default)]
pub(crate) struct InboundHandshake(Transcript);

/// A dialer that has proved the secret. Only this type can produce the listener's proof.
pub(crate) struct AuthenticatedDialer<'a> {
    secret: Option<&'a Secret>,
    transcript: Transcript,
    /// The fields of its request.
    pub(crate) request: &'a str,
}

impl InboundHandshake {
    /// Returns the challenge to send, or `None` if the greeting is malformed.
    pub(crate) fn start(greeting: &[u8], nonce: Nonce) -> Option<(Self, Vec<u8>)> {
        let mut transcript = Transcript::default();
        transcript.receive_nonce(greeting)?;
        let challenge = transcript.send_nonce(nonce);
        Some((Self(transcript), challenge))
    }

    /// Checks the proof in the dialer's second line, and returns `None` if no secret matches it.
    /// The listener's own proof will use the secret that matched.
    pub(crate) fn verify<'a>(
        self,
        secrets: &'a [Secret],
        line: &'a [u8],
    ) -> Option<AuthenticatedDialer<'a>> {
        let Self(mut transcript) = self;

        // All secrets are accepted, so that nodes can switch to a new one in any order. The empty
        // key is accepted only if there is no secret.
        let empty_key = secrets.is_empty().then_some(None);
        for secret in secrets.iter().map(Some).chain(empty_key) {
            if let Some(request) = transcript.receive_proof(secret, Direction::FromDialer, line) {
                return Some(AuthenticatedDialer {
                    secret,
                    transcript,
                    request,
                });
            }
        }
        None
    }
}

impl AuthenticatedDialer<'_> {
    /// Returns the last line of the handshake.
    pub(crate) fn answer(mut self, verdict: &HandshakeVerdict) -> Vec<u8> {
        self.transcript
            .send_proof(self.secret, Direction::FromListener, &verdict.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::handshake::{Responder, Standing};

    const ACCEPTED: HandshakeVerdict = HandshakeVerdict {
        responder: Responder {
            incarnation: 7,
            standing: Standing::Active,
        },
        outcome: Ok(1),
    };

    /// Returns `text` as a secret. The empty string means that the node has none.
    fn secret(text: &str) -> Option<Secret> {
        (!text.is_empty()).then(|| Secret::new(text))
    }

    /// Runs a handshake until the dialer has sent its proof, which it returns without the newline.
    /// `key` is the dialer's secret. `nonces` fill the nonces of the dialer and the listener.
    fn challenge(key: &str, nonces: [u8; 2]) -> (OutboundHandshake, InboundHandshake, String) {
        let request = PeerHandshake::raft("a:1", "b:1");
        let (mut dialer, greeting) =
            OutboundHandshake::start(secret(key), [nonces[0]; 32], &request);
        let (listener, challenge) =
            InboundHandshake::start(greeting.trim_ascii_end(), [nonces[1]; 32]).unwrap();

        // The challenge arrives in two parts.
        let (first, rest) = challenge.split_at(9);
        assert_eq!(dialer.receive(first), Ok(HandshakeStep::Receive));
        let Ok(HandshakeStep::Send(proof)) = dialer.receive(rest) else {
            panic!("no proof")
        };

        let proof = str::from_utf8(&proof).unwrap().trim_end().to_owned();
        (dialer, listener, proof)
    }

    /// Verifies `proof` with the listener's secret `key`. Returns the line that accepts the dialer,
    /// or `None` if the proof is invalid.
    fn answer(key: &str, listener: InboundHandshake, proof: &str) -> Option<String> {
        let secret = secret(key);
        let dialer = listener.verify(secret.as_slice(), proof.as_bytes())?;
        String::from_utf8(dialer.answer(&ACCEPTED)).ok()
    }

    #[test]
    fn requires_equal_secrets() {
        for own in ["", "sesame", "sesamE"] {
            for other in ["", "sesame", "sesamE"] {
                let (mut dialer, listener, proof) = challenge(own, [1, 2]);
                let answer = answer(other, listener, &proof);
                let step = answer.map(|answer| dialer.receive(answer.as_bytes()));

                // The handshake completes if the secrets are equal. Otherwise the listener rejects
                // the proof.
                let done = Ok(HandshakeStep::Done(ACCEPTED));
                assert_eq!(step, (own == other).then_some(done), "{own} {other}");
            }
        }
    }

    #[test]
    fn listener_rejects_replayed_or_changed_requests() {
        let (_, _, proof) = challenge("sesame", [1, 2]);

        for (nonces, proof) in [
            // The proof is replayed in a handshake with another nonce.
            ([1, 3], proof.clone()),
            ([3, 2], proof.clone()),
            // The request is changed.
            ([1, 2], proof.replace("versions=", "versions=1")),
            ([1, 2], proof.replace("to=b:1", "to=c:1")),
            ([1, 2], proof.replace("node=a:1", "node=c:1")),
            // The value of the `proof` field is missing.
            ([1, 2], proof[..proof.len() - HEX_LEN].to_owned()),
        ] {
            let (_, listener, _) = challenge("sesame", nonces);
            assert_eq!(answer("sesame", listener, &proof), None, "{proof}");
        }
    }

    #[test]
    fn dialer_rejects_replayed_changed_or_reflected_answers() {
        let (_, listener, proof) = challenge("sesame", [1, 2]);
        let answer = answer("sesame", listener, &proof).unwrap();

        for (nonces, answer) in [
            // The answer is replayed in a handshake with another nonce.
            ([3, 2], answer.clone()),
            // The verdict is changed.
            ([1, 2], answer.replace("=active", "=alone")),
            ([1, 2], answer.replace("version=1", "version=2")),
            // The answer has no proof.
            ([1, 2], format!("J {ACCEPTED}\n")),
            // The dialer's own proof is reflected.
            ([1, 2], format!("{proof}\n")),
        ] {
            let (mut dialer, ..) = challenge("sesame", nonces);
            let step = dialer.receive(answer.as_bytes());
            assert!(matches!(step, Err(DialError::Rejected(_))), "{answer}");
        }
    }

    #[test]
    fn nonces_differ() {
        let mut one = NonceSource::new([1; 32]);
        let mut other = NonceSource::new([2; 32]);

        let first = one.generate();
        assert!(first != one.generate() && first != other.generate());
    }
}
