//! Shortens the CBOR values of claims, events and stewardship records with a fixed dictionary.
//!
//! A value is read as a flat sequence of tokens. A token is a CBOR header, together with its content if it is a string.
//! Tokens are copied unchanged, except those that a code replaces. The codes are the CBOR headers of tags and of
//! unassigned simple values, which no record uses. A value that does contain one is not packed.

use std::cmp::Reverse;
use std::sync::LazyLock;

use super::bytes::{Reader, put_difference, unhex_lower};
use crate::base::ids::hex;
use crate::base::order::OrderBy;

/// Stands for a byte string of 16 bytes that equals the record's key.
const KEY: u8 = 0xc0;
/// Precedes a 64-bit number as its difference from the record's stamp.
const TIME: u8 = 0xc1;
/// Precedes the 32 bytes of an image digest.
const DIGEST: u8 = 0xc2;
/// The codes of the first and the last entry of [`PHRASES`].
const FIRST_PHRASE: u8 = 0xc3;
const LAST_PHRASE: u8 = 0xf3;

/// The CBOR that precedes the content of those three tokens.
const KEY_HEADER: u8 = 0x50;
const TIME_HEADER: u8 = 0x1b;
const DIGEST_HEADER: &[u8] = b"\x78\x47sha256:";
/// A number that differs this much from the stamp gains nothing as a difference.
const TIME_DIFFERENCE_MAX: u64 = 1 << 41;

/// Common sequences of tokens. A word is a text string, and `#` precedes another byte in hexadecimal.
///
/// This list is part of the wire format and must not change. A value with other fields is still restored exactly.
const PHRASES: [&str; (LAST_PHRASE - FIRST_PHRASE + 1) as usize] = [
    // Claims.
    "id",
    "task #a3 app #a3 namespace default name",
    "task #a3 app #a3 namespace",
    "name",
    "generation #01 service",
    "generation",
    "service",
    "slot",
    "attempt #01 bid",
    "attempt",
    "bid",
    "revision",
    "state accepted need",
    "state starting need",
    "state running need",
    "state stopping need",
    "state exited need",
    "state stopped need",
    "state",
    "need",
    "cpu_millis",
    "memory_bytes",
    "priority",
    "ports",
    "host",
    "ingress #f5",
    "container",
    "protocol tcp",
    "address #84",
    "image_digest",
    "health",
    "not_before #f6 fence #f6 accepted_at",
    "started_at",
    "ended_at #f6 exit_code #f6 oom_killed #f4 reason #f6",
    "ended_at",
    "exit_code",
    "oom_killed #f4 reason",
    // Events.
    "#a6 app",
    "number",
    "at",
    "what placed subject",
    "what exited subject",
    "what",
    "subject",
    "text",
    // Stewardship records.
    "#82 #a3 namespace default name",
    "revisions",
    "restarts #a0",
    "pending",
];

/// The encoded phrases.
struct Dictionary {
    phrases: Vec<Vec<u8>>,
    /// For each first byte, the indexes of the phrases that start with it, longest first.
    starting_with: Vec<Vec<u8>>,
}

static DICTIONARY: LazyLock<Dictionary> = LazyLock::new(|| {
    let token = |word: &str| match word.strip_prefix('#') {
        Some(byte) => unhex_lower(byte.as_bytes()).expect("the byte is hexadecimal"),
        None => crate::base::codec::encode(&word),
    };
    let phrases: Vec<Vec<u8>> = PHRASES.iter().map(|phrase| phrase.split(' ').flat_map(token).collect()).collect();
    let mut indexes: Vec<u8> = (0..=LAST_PHRASE - FIRST_PHRASE).collect();
    indexes.order_by_key(|index| Reverse(phrases[usize::from(*index)].len()));
    let mut starting_with = vec![Vec::new(); 256];
    for index in indexes {
        starting_with[usize::from(phrases[usize::from(index)][0])].push(index);
    }
    Dictionary { phrases, starting_with }
});

/// Packs the value of the record with this key and stamp. Returns `None` if it contains a code or ends within a token.
pub(super) fn pack(value: &[u8], key: &[u8], stamp: u64) -> Option<Vec<u8>> {
    let Dictionary { phrases, starting_with } = &*DICTIONARY;
    let (mut input, mut out) = (Reader(value), Vec::with_capacity(value.len()));
    while let Some(&first) = input.0.first() {
        if (KEY..=LAST_PHRASE).contains(&first) {
            return None;
        }
        let rest_after = |index: &u8| Some((*index, input.0.strip_prefix(&phrases[usize::from(*index)][..])?));
        if let Some((index, rest)) = starting_with[usize::from(first)].iter().find_map(rest_after) {
            out.push(FIRST_PHRASE + index);
            input.0 = rest;
        } else {
            pack_token(&mut out, next_token(&mut input)?, key, stamp);
        }
    }
    Some(out)
}

fn pack_token(out: &mut Vec<u8>, token: &[u8], key: &[u8], stamp: u64) {
    let number = || token.strip_prefix(&[TIME_HEADER])?.try_into().ok().map(u64::from_be_bytes);
    if token.strip_prefix(&[KEY_HEADER]) == Some(key) {
        out.push(KEY);
    } else if let Some(time) = number().filter(|time| time.abs_diff(stamp) < TIME_DIFFERENCE_MAX) {
        out.push(TIME);
        put_difference(out, time, stamp);
    } else if let Some(digest) = token.strip_prefix(DIGEST_HEADER).and_then(unhex_lower) {
        out.push(DIGEST);
        out.extend_from_slice(&digest);
    } else {
        out.extend_from_slice(token);
    }
}

/// Reverses [`pack`]. Returns `None` if the input is malformed, or as soon as the value exceeds `bytes_max`.
pub(super) fn unpack(packed: &[u8], key: &[u8], stamp: u64, bytes_max: usize) -> Option<Vec<u8>> {
    let phrases = &DICTIONARY.phrases;
    let (mut input, mut out) = (Reader(packed), Vec::with_capacity(bytes_max.min(5 * packed.len())));
    while let Some(&code) = input.0.first() {
        if (KEY..=LAST_PHRASE).contains(&code) {
            input.byte()?;
        }
        match code {
            KEY => {
                out.push(KEY_HEADER);
                out.extend_from_slice(key);
            }
            TIME => {
                out.push(TIME_HEADER);
                out.extend_from_slice(&input.difference(stamp)?.to_be_bytes());
            }
            DIGEST => {
                out.extend_from_slice(DIGEST_HEADER);
                out.extend_from_slice(hex(input.take(32)?).as_bytes());
            }
            FIRST_PHRASE..=LAST_PHRASE => out.extend_from_slice(&phrases[usize::from(code - FIRST_PHRASE)]),
            _ => out.extend_from_slice(next_token(&mut input)?),
        }
        if out.len() > bytes_max {
            return None;
        }
    }
    // The ledger keeps the value, so it must not hold spare capacity.
    out.shrink_to_fit();
    Some(out)
}

/// Takes one token (RFC 8949, section 3).
fn next_token<'a>(input: &mut Reader<'a>) -> Option<&'a [u8]> {
    let (&first, rest) = input.0.split_first()?;
    let (width, argument) = match first & 0x1f {
        small @ 0..24 => (0, u64::from(small)),
        wide @ 24..28 => {
            let width = 1_usize << (wide - 24);
            (width, rest.get(..width)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
        }
        _ => (0, 0),
    };
    let is_string = matches!(first >> 5, 2 | 3);
    let content = if is_string { usize::try_from(argument).ok()? } else { 0 };
    input.take(content.checked_add(1 + width)?)
}
