//! Chooses the tag that a source follows, by semantic versioning.
//!
//! A wildcard stands for the numbers of a version. It never stands for the hyphen that starts a pre-release, so a
//! pattern gets pre-releases only if it has that hyphen. Versions may have any number of parts.

/// The most digits of a version without dots. A longer number is a date or a counter.
const BARE_DIGITS_MAX: usize = 3;

/// The highest version among the tags that match a pattern with `*` or `?`. `current` has the tags of the commit that
/// this pattern has selected before.
#[doc(hidden)]
pub fn highest_tag<'a>(pattern: &str, tags: impl IntoIterator<Item = &'a str>, current: &[&str]) -> Option<&'a str> {
    let matching: Vec<Tag<'a>> = tags.into_iter().filter_map(|name| Tag::matching(pattern, name)).collect();

    // A tag such as 20240115 would otherwise outrank every release.
    let has_dots = matching.iter().any(|tag| tag.is_dotted() && !tag.is_unwanted);
    let is_skipped = |tag: &Tag<'a>| tag.is_unwanted || (has_dots && tag.is_counter());

    // Earlier releases skipped neither kind. A source that is at such a tag must not fall back to an older version.
    let own: Vec<&Tag<'a>> = matching.iter().filter(|tag| current.contains(&tag.name)).collect();
    let takes_all = !own.is_empty() && own.into_iter().all(is_skipped);

    let candidates = matching.into_iter().filter(|tag| takes_all || !is_skipped(tag));
    candidates.max_by_key(Tag::precedence).map(|tag| tag.name)
}

struct Tag<'a> {
    name: &'a str,
    /// The name without its pre-release and its build metadata.
    release: &'a str,
    pre_release: Option<&'a str>,
    /// Whether it is a pre-release of mere numbers, such as `v3.0.0-0`, whose hyphen the pattern lacks.
    is_unwanted: bool,
}

/// The fields are in the order in which they decide.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence<'a> {
    numbers: Vec<Run<'a>>,
    is_release: bool,
    /// Each identifier, after whether it has more than digits.
    pre_release: Vec<(bool, Vec<Run<'a>>)>,
    /// Equal versions need an order too, so that every peer chooses the same tag.
    name: (Vec<Run<'a>>, &'a str),
}

/// A run of digits or of other characters. Comparing by runs puts `rc10` after `rc9`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Run<'a> {
    /// The count of the digits without leading zeros, and those digits. No number is too large for that.
    Number(usize, &'a [u8]),
    Text(&'a [u8]),
}

impl<'a> Tag<'a> {
    /// `None` unless the name is a version that matches the pattern.
    fn matching(pattern: &str, name: &'a str) -> Option<Self> {
        let (version, metadata) = name.split_once('+').unwrap_or((name, ""));
        let prefix_bytes = pattern.find(['*', '?']).unwrap_or(pattern.len());
        let hyphen = pre_release_hyphen(version, prefix_bytes);
        let release = &version[..hyphen.unwrap_or(version.len())];
        if numbers(release).next().is_none() || !metadata.bytes().all(is_label) {
            return None;
        }

        let text = if pattern.contains('+') { name.as_bytes() } else { version.as_bytes() };
        let matches_with_release_end = |end: usize| {
            is_match(pattern, text, |at: usize| match text[at] {
                _ if at == end => false,
                byte if at > end => is_label(byte),
                b'v' => text.get(at + 1).is_some_and(u8::is_ascii_digit),
                byte => byte.is_ascii_digit() || matches!(byte, b'.' | b'_' | b'-'),
            })
        };
        let is_unwanted = !matches_with_release_end(release.len());
        if is_unwanted && !matches_with_release_end(version.len()) {
            return None;
        }

        Some(Self { name, release, pre_release: hyphen.map(|at| &version[at + 1..]), is_unwanted })
    }

    fn is_counter(&self) -> bool {
        !self.is_dotted() && numbers(self.release).any(|digits| digits.len() > BARE_DIGITS_MAX)
    }

    fn is_dotted(&self) -> bool {
        self.release.as_bytes().windows(3).any(|three| matches!(three, [b'0'..=b'9', b'.', b'0'..=b'9']))
    }

    fn precedence(&self) -> Precedence<'a> {
        // 1.2 is the same version as 1.2.0.
        let mut parts: Vec<Run<'a>> = numbers(self.release).map(|digits| Run::of(digits.as_bytes())).collect();
        while matches!(parts.last(), Some(Run::Number(0, _))) {
            parts.pop();
        }

        let identifiers = self.pre_release.into_iter().flat_map(|label| label.split('.'));
        Precedence {
            numbers: parts,
            is_release: self.pre_release.is_none(),
            pre_release: identifiers.map(|identifier| (!is_number(identifier), runs(identifier))).collect(),
            name: (runs(self.name), self.name),
        }
    }
}

impl<'a> Run<'a> {
    fn of(bytes: &'a [u8]) -> Self {
        if !bytes.iter().all(u8::is_ascii_digit) {
            return Self::Text(bytes);
        }
        let zeros = bytes.iter().take_while(|byte| **byte == b'0').count();
        Self::Number(bytes.len() - zeros, &bytes[zeros..])
    }
}

fn runs(text: &str) -> Vec<Run<'_>> {
    text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()).map(Run::of).collect()
}

fn numbers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty())
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether a pre-release or build metadata may contain the byte.
fn is_label(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-')
}

/// Whether numbers with dots are a date, such as `2024.1.15` or `24.01.15`. No semantic version has a leading zero.
fn is_date(dotted: &str) -> bool {
    let starts_with_year = numbers(dotted).next().is_some_and(|digits| digits.len() > BARE_DIGITS_MAX);
    let is_padded = numbers(dotted).any(|digits| digits.len() > 1 && digits.starts_with('0'));
    is_padded || (starts_with_year && numbers(dotted).all(|digits| digits != "0"))
}

/// The position of the first hyphen that follows numbers with dots. The hyphens of a date follow none, and a number
/// after a date counts that day's releases.
fn pre_release_hyphen(version: &str, prefix_bytes: usize) -> Option<usize> {
    version.match_indices('-').map(|(at, _)| at).find(|&at| {
        let before = version[..at].rsplit(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
        // Before the first wildcard, two numbers are part of a name, as in `python3.12-v*`.
        let parts_min = if at < prefix_bytes { 3 } else { 2 };
        let has_only_numbers_after = version[at..].bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'_' | b'-'));
        numbers(before).count() >= parts_min && !(has_only_numbers_after && is_date(before))
    })
}

/// Matches a whole text. `?` stands for a digit, and `*` for bytes whose positions pass `is_wild`.
fn is_match(pattern: &str, text: &[u8], is_wild: impl Fn(usize) -> bool) -> bool {
    // Whether the pattern so far matches the start of the text, for each length of that start.
    let mut matched = vec![false; text.len() + 1];
    matched[0] = true;

    for symbol in pattern.bytes() {
        let mut next = vec![false; text.len() + 1];
        next[0] = symbol == b'*' && matched[0];
        for (at, byte) in text.iter().enumerate() {
            next[at + 1] = match symbol {
                b'*' => matched[at + 1] || (next[at] && is_wild(at)),
                b'?' => matched[at] && byte.is_ascii_digit(),
                _ => matched[at] && *byte == symbol,
            };
        }
        matched = next;
    }
    matched[text.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_have_the_order_of_semantic_versions() {
        for (pattern, ascending) in [
            ("*", "0.9.0 v1.2 v1.9.0 v1.10.0 2.1.0 v3 v3.0.1+9 v3.0.1+10 v3.0.99999999999999999999"),
            ("v*-*", "v1.0.0-2 v1.0.0-11 v1.0.0-1a v1.0.0-alpha v1.0.0-alpha.1 v1.0.0-alpha.beta v1.0.0-beta"),
            ("v1.0.0-*", "v1.0.0-beta v1.0.0-beta.2 v1.0.0-beta.11 v1.0.0-rc.1+z v1.0.0-rc.2+a"),
            ("v*-rc*", "v1.9-rc3 v2.0-rc2 v2.0.0-rc9 v2.0-rc10"),
            ("release-*", "release-2023-12-31 release-2024-01-09 release-2024-01-15"),
            ("*", "24.01.15 24.01.15-2 2024.01.15 2024.01.15-2 2024.01.15-10 2024.11.15 2024.11.15-1"),
            ("build-*", "build-999 build-1000"),
            ("api/v1.?.*", "api/v1.2.9 api/v1.2.10 api/v1.3.0"),
        ] {
            let tags: Vec<&str> = ascending.split(' ').collect();
            for (at, tag) in tags.iter().enumerate() {
                let lower = tags[..=at].iter().copied();
                assert_eq!(highest_tag(pattern, lower.clone(), &[]), Some(*tag));
                assert_eq!(highest_tag(pattern, lower.rev(), &[]), Some(*tag));
            }
        }
    }

    #[test]
    fn a_wildcard_skips_pre_releases_and_tags_that_are_no_versions() {
        for (pattern, tags, expected) in [
            ("v*", "v2.9.0 v3.0.0-0 v3.0.0", Some("v3.0.0")),
            ("v*", "v2.9.0 v3.0.0-0 v3.0-1.2 v3.0.0-rc.1+5 v3.0rc1 vendor 4.0.0", Some("v2.9.0")),
            ("v*", "v1.0.0 v1.1.0+build-7", Some("v1.1.0+build-7")),
            ("v*+linux", "v1.0.0+linux v2.0.0+mac", Some("v1.0.0+linux")),
            ("*", "v1.0.0 latest 20240115 2024-01-15 é1", Some("v1.0.0")),
            ("python3.12-v*", "python3.12-v1.0.0 python3.12-v2.0.0-1", Some("python3.12-v1.0.0")),
            ("*", "2023.1.0 2024.1.0-0 2024.01.15-rc1", Some("2023.1.0")),
            ("v1.*", "v1.2.0 v10.0.0", Some("v1.2.0")),
            ("v*", "v v. v1.0.0-0", None),
        ] {
            assert_eq!(highest_tag(pattern, tags.split(' '), &[]), expected, "{pattern} among {tags}");
        }
    }

    #[test]
    fn a_source_at_a_skipped_tag_does_not_fall_back() {
        for (current, tags, expected) in [
            ("v1.2.3-1", "v0.1.0 v1.2.3-1 v1.2.3-2 v1.3.0-rc1", "v1.2.3-2"),
            ("v3.0.0-0", "v2.9.0 v3.0.0-0 v3.0.0", "v3.0.0"),
            ("v3.0.0 v3.0.0-0", "v3.0.0-0 v3.0.0 v4.0.0-0", "v3.0.0"),
            ("20240115", "1.0.0 20240115 20240116", "20240116"),
            ("v1.0.0-rc1", "v0.9.0 v1.0.0-0 v1.0.0-rc1", "v0.9.0"),
        ] {
            let current: Vec<&str> = current.split(' ').collect();
            assert_eq!(highest_tag("*", tags.split(' '), &current), Some(expected), "{tags}");
        }
    }
}
