//! Round trips, malformed input and randomized input.

mod fields;
mod framing;
mod random;
mod replies;
mod requests;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
