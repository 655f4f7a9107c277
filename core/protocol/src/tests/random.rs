//! Round trips of random lines.

use super::text;
use crate::*;

/// The number of random lines. It only trades coverage against running time.
const LINES: usize = 200_000;
/// Most random lines are malformed. This floor is arbitrary, and only shows that not all are.
const MIN_WELL_FORMED: usize = 100;
const MAX_WORDS: usize = 7;
/// One line in this many has a random byte.
const DAMAGE_ONE_IN: usize = 4;

/// The words from which the random lines are made: opcodes, kinds of reply, and valid and invalid
/// fields.
const WORDS: &[&[u8]] = &[
    b"A",
    b"R",
    b"K",
    b"C",
    b"I",
    b"W",
    b"L",
    b"H",
    b"P",
    b"S",
    b"B",
    b"D",
    b"G",
    b"list",
    b"O",
    b"b",
    b"mode=shared",
    b"limit=2",
    b"weight=2",
    b"value=v",
    b"T",
    b"M",
    b"N",
    b"E",
    b"l",
    b"w",
    b"1",
    b"0",
    b"-",
    b"k",
    b"%20",
    b"%2D",
    b"#7",
    b"#7.1",
    b"30",
    b"0.5",
    b"ok",
    b"stale",
    b"held",
    b"free",
    b"a:1",
    b"id=",
    b"after=k",
    b"syntax",
    b"",
    b"\xFF",
    b"role=active",
    b"node=a:1",
    b"active=-",
    b"peers=-",
    b"server=1",
];

/// Marsaglia's xorshift64 generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end as u64) as usize
    }
}

/// Returns a few words, in which one byte is sometimes replaced by a random one.
fn random_line(random: &mut Random) -> Vec<u8> {
    let count = 1 + random.below(MAX_WORDS);
    let words = (0..count).map(|_| WORDS[random.below(WORDS.len())]);
    let mut line = words.collect::<Vec<_>>().join(&b' ');

    let is_damaged = random.below(DAMAGE_ONE_IN) == 0;
    if is_damaged && !line.is_empty() {
        let at = random.below(line.len());
        line[at] = random.below(256) as u8;
    }
    line
}

/// Returns the line that `encode` writes, without its newline.
fn encoded(encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out);
    out.pop();
    out
}

#[test]
fn random_lines_round_trip() {
    let mut random = Random(0x5EED);
    let mut requests = 0;
    let mut replies = 0;

    for step in 0..LINES {
        let line = random_line(&mut random);
        let context = || format!("step {step}: {:?}", text(&line));

        // A request survives encoding, and so does the error reply to a malformed one.
        match Request::parse(&line) {
            Ok(request) => {
                requests += 1;
                let out = encoded(|out| request.encode(out));
                assert_eq!(Request::parse(&out), Ok(request), "{}", context());
            }
            Err(error) => {
                let out = encoded(|out| Reply::from(error).encode(out));
                assert_eq!(Reply::parse(&out), Some(error.into()), "{}", context());
            }
        }

        if let Some(reply) = Reply::parse(&line) {
            replies += 1;
            let out = encoded(|out| reply.encode(out));
            assert_eq!(Reply::parse(&out), Some(reply), "{}", context());
        }
    }

    assert!(requests > MIN_WELL_FORMED, "{requests}");
    assert!(replies > MIN_WELL_FORMED, "{replies}");
}
