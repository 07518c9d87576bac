//! The ways to read a request's path.
//!
//! A backend gets the path as the client sent it, and frameworks disagree about its meaning. The [`canonical`] reading
//! chooses the route. The [`Loose`] reading finds the other routes under which some backend could place the path.

use std::borrow::Cow;

/// Decodes a path, merges its slashes and resolves its dot segments. A bad escape or a NUL makes it invalid.
pub(super) fn canonical(path: &str) -> Option<Cow<'_, [u8]>> {
    let path = path.as_bytes();
    if !path.contains(&b'%') && !path.windows(2).any(|pair| matches!(pair, b"//" | b"/.")) {
        return Some(Cow::Borrowed(path));
    }
    let (decoded, is_valid) = decode(path);
    (is_valid && !decoded.contains(&0)).then(|| Cow::Owned(resolve(decoded.split(|&byte| byte == b'/'))))
}

/// A route's path in the form that [`is_under`] takes. It has no trailing slash, so the root is empty.
pub(super) fn prefix(path: &str) -> Vec<u8> {
    resolve(decode(path.as_bytes()).0.split(|&byte| byte == b'/'))
}

/// Whether the path starts with the prefix's segments.
pub(super) fn is_under(path: &[u8], prefix: &[u8]) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.first().is_none_or(|&byte| byte == b'/'))
}

/// A path as the most lenient backend reads it: decoded twice, without case and parameters, and with `\` as a separator.
pub(super) struct Loose {
    pub path: Vec<u8>,
    /// Whether a segment is `..`. Such a path can lead anywhere.
    pub climbs: bool,
}

impl Loose {
    pub fn new(path: &str) -> Self {
        let decoded = decode(&decode(path.as_bytes()).0).0.to_ascii_lowercase();
        let segments = decoded.split(|byte| b"/\\".contains(byte)).map(|segment| {
            let end = segment.iter().position(|byte| b";?#\0".contains(byte)).unwrap_or(segment.len());
            segment[..end].trim_ascii()
        });
        Self { climbs: segments.clone().any(|segment| segment == b".."), path: resolve(segments) }
    }
}

/// Replaces the percent escapes, and reports whether all were valid.
fn decode(mut rest: &[u8]) -> (Vec<u8>, bool) {
    let (mut decoded, mut is_valid) = (Vec::with_capacity(rest.len()), true);
    while let [byte, tail @ ..] = rest {
        let digit = |index: usize| char::from(*tail.get(index)?).to_digit(16);
        if let (b'%', Some(high), Some(low)) = (byte, digit(0), digit(1)) {
            decoded.push((high * 16 + low) as u8);
            rest = &tail[2..];
        } else {
            is_valid &= *byte != b'%';
            decoded.push(*byte);
            rest = tail;
        }
    }
    (decoded, is_valid)
}

fn resolve<'a>(segments: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut path = Vec::new();
    for segment in segments {
        match segment {
            b"" | b"." => {}
            b".." => path.truncate(path.iter().rposition(|&byte| byte == b'/').unwrap_or(0)),
            _ => {
                path.push(b'/');
                path.extend_from_slice(segment);
            }
        }
    }
    path
}
