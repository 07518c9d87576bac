//! Matches paths against the lines of an ignore file, by git's rules. As in git, names are bytes.

/// The lines of one ignore file.
pub struct Patterns(Vec<Pattern>);

struct Pattern {
    /// Whether the line starts with `!`.
    includes: bool,
    /// Whether the line ends with `/`.
    only_directories: bool,
    names: Vec<Step<Vec<Step<ByteSet>>>>,
}

/// A part of a pattern: `**` or one name in a path, and `*` or one byte in a name.
enum Step<T> {
    AnyNumber,
    One(T),
}

/// A literal byte, `?`, or a class such as `[a-z]`.
struct ByteSet {
    negated: bool,
    ranges: Vec<(u8, u8)>,
}

impl Patterns {
    /// As in git, a malformed line matches nothing.
    pub fn parse(text: &[u8]) -> Self {
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        Self(text.split(|byte| *byte == b'\n').filter_map(Pattern::parse).collect())
    }

    /// Whether the last line that matches excludes a path. `None` if no line matches. `names` lead from the file's
    /// directory to the path.
    pub fn excludes(&self, names: &[&[u8]], is_directory: bool) -> Option<bool> {
        let last = self.0.iter().rev().find(|pattern| pattern.matches(names, is_directory))?;
        Some(!last.includes)
    }
}

impl Pattern {
    fn parse(line: &[u8]) -> Option<Self> {
        let mut line = line.strip_suffix(b"\r").unwrap_or(line);
        while let Some(shorter) = line.strip_suffix(b" ").filter(|shorter| !shorter.ends_with(b"\\")) {
            line = shorter;
        }
        if line.starts_with(b"#") {
            return None;
        }

        let includes = line.starts_with(b"!");
        let line = line.strip_prefix(b"!").unwrap_or(line);
        let only_directories = line.ends_with(b"/");
        let line = line.strip_suffix(b"/").unwrap_or(line);
        if line.is_empty() {
            return None;
        }

        // Without a slash, the pattern matches a name at any depth.
        let mut names = if line.contains(&b'/') { Vec::new() } else { vec![Step::AnyNumber] };
        for name in line.strip_prefix(b"/").unwrap_or(line).split(|byte| *byte == b'/') {
            names.push(if name == b"**" { Step::AnyNumber } else { Step::One(parse_name(name)?) });
        }
        // `dir/**` matches what is in the directory, and not the directory itself.
        if matches!(names.last(), Some(Step::AnyNumber)) {
            names.push(Step::One(vec![Step::AnyNumber]));
        }
        Some(Self { includes, only_directories, names })
    }

    fn matches(&self, names: &[&[u8]], is_directory: bool) -> bool {
        (is_directory || !self.only_directories)
            && matches_all(&self.names, names, |steps, name| matches_all(steps, name, |set, byte| set.contains(*byte)))
    }
}

impl ByteSet {
    fn of(byte: u8) -> Self {
        Self { negated: false, ranges: vec![(byte, byte)] }
    }

    fn contains(&self, byte: u8) -> bool {
        self.ranges.iter().any(|(low, high)| (*low..=*high).contains(&byte)) != self.negated
    }
}

fn parse_name(mut rest: &[u8]) -> Option<Vec<Step<ByteSet>>> {
    let mut steps = Vec::new();
    while let Some(byte) = take(&mut rest) {
        steps.push(match byte {
            b'*' => Step::AnyNumber,
            b'?' => Step::One(ByteSet { negated: true, ranges: Vec::new() }),
            b'[' => Step::One(parse_class(&mut rest)?),
            _ => Step::One(ByteSet::of(unescaped(byte, &mut rest)?)),
        });
    }
    Some(steps)
}

/// Parses what follows a `[`, up to its `]`.
fn parse_class(rest: &mut &[u8]) -> Option<ByteSet> {
    let negated = matches!(rest.first(), Some(b'!' | b'^'));
    if negated {
        take(rest)?;
    }

    let mut ranges = Vec::new();
    loop {
        let whole = *rest;
        if let Some(named) = whole.strip_prefix(b"[:")
            && let Some(end) = named.windows(2).position(|pair| pair == b":]")
        {
            let is_member = named_class(&named[..end])?;
            ranges.extend((0..128_u8).filter(is_member).map(|byte| (byte, byte)));
            *rest = &named[end + 2..];
            continue;
        }

        // A `]` in the first place is a member.
        let byte = take(rest)?;
        if byte == b']' && !ranges.is_empty() {
            return Some(ByteSet { negated, ranges });
        }
        let low = unescaped(byte, rest)?;
        let mut high = low;
        if rest.starts_with(b"-") && !rest.starts_with(b"-]") {
            take(rest)?;
            high = unescaped(take(rest)?, rest)?;
        }
        ranges.push((low, high));
    }
}

fn named_class(name: &[u8]) -> Option<fn(&u8) -> bool> {
    let is_member: fn(&u8) -> bool = match name {
        b"alnum" => u8::is_ascii_alphanumeric,
        b"alpha" => u8::is_ascii_alphabetic,
        b"blank" => |byte| matches!(*byte, b' ' | b'\t'),
        b"cntrl" => u8::is_ascii_control,
        b"digit" => u8::is_ascii_digit,
        b"graph" => u8::is_ascii_graphic,
        b"lower" => u8::is_ascii_lowercase,
        b"print" => |byte| !byte.is_ascii_control(),
        b"punct" => u8::is_ascii_punctuation,
        b"space" => u8::is_ascii_whitespace,
        b"upper" => u8::is_ascii_uppercase,
        b"xdigit" => u8::is_ascii_hexdigit,
        _ => return None,
    };
    Some(is_member)
}

fn take(rest: &mut &[u8]) -> Option<u8> {
    let whole = *rest;
    let (first, others) = whole.split_first()?;
    *rest = others;
    Some(*first)
}

/// The byte itself, or the next one after a backslash.
fn unescaped(byte: u8, rest: &mut &[u8]) -> Option<u8> {
    if byte == b'\\' { take(rest) } else { Some(byte) }
}

/// Whether `steps` match all `items`. Only the last wildcard ever takes more, so no pattern needs exponential time.
fn matches_all<P, T>(steps: &[Step<P>], items: &[T], is_match: impl Fn(&P, &T) -> bool) -> bool {
    let mut step = 0;
    let mut item = 0;
    // The step after the last wildcard, and the first item that the wildcard has not taken.
    let mut resume: Option<(usize, usize)> = None;

    while item < items.len() {
        match steps.get(step) {
            Some(Step::AnyNumber) => {
                step += 1;
                resume = Some((step, item));
            }
            Some(Step::One(wanted)) if is_match(wanted, &items[item]) => {
                step += 1;
                item += 1;
            }
            _ => {
                let Some((after, untaken)) = resume else { return false };
                step = after;
                item = untaken + 1;
                resume = Some((step, item));
            }
        }
    }
    steps[step..].iter().all(|left| matches!(left, Step::AnyNumber))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path that ends with a slash is a directory.
    fn excludes(text: &str, path: &str) -> bool {
        let names: Vec<&[u8]> = path.trim_end_matches('/').split('/').map(str::as_bytes).collect();
        Patterns::parse(text.as_bytes()).excludes(&names, path.ends_with('/')) == Some(true)
    }

    #[test]
    fn lines_match_as_in_git() {
        for (text, excluded, kept) in [
            ("*.log", "a/b/.log", "a.logs"),
            ("/data", "data", "src/data"),
            ("src/*.py", "src/a.py", "src/b/a.py"),
            ("src/a", "src/a", "b/src/a"),
            ("build/", "a/build/", "a/build"),
            ("**/tmp/x", "tmp/x", "tmp/y/x"),
            ("a/**/b", "a/x/y/b", "x/a/b"),
            ("a/**", "a/x/y", "a/"),
            ("a**b", "axyb", "a/b"),
            ("*.py[cod]", "a.pyc", "a.py"),
            ("[!a-c]?", "dx", "bx"),
            ("[]-]x", "-x", "ax"),
            ("v[[:digit:]]", "v1", "vx"),
            ("*.csv\n!keep.csv", "a.csv", "keep.csv"),
            ("!a\na", "a", "b"),
            ("#a\n\\#b", "#b", "#a"),
            ("\\!a\\*", "!a*", "!ab"),
            ("\u{feff}a  \r\n\n/\n", "a", "a "),
            ("a\\ ", "a ", "a"),
            ("[a\nb\\\nc", "c", "[a"),
        ] {
            assert!(excludes(text, excluded), "{text:?} keeps {excluded}");
            assert!(!excludes(text, kept), "{text:?} excludes {kept}");
        }
    }
}
