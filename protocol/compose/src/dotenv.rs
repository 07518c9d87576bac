//! Parses environment files with one `NAME=VALUE` per line: `.env` and the files of `env_file`.

use std::collections::BTreeMap;

use super::expansion::Expansion;
use super::interpolate::{self, InterpolationError};

/// The maximum total number of variables from files.
pub const VARIABLES_MAX: usize = 10_000;
/// The memory that a variable takes in addition to its text, in bytes.
const VARIABLE_BYTES: usize = 128;

/// A syntax error and its line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    pub line: u32,
    pub message: String,
}

/// Parses an environment file as Compose does, and adds its variables to `variables`.
///
/// Single quotes are literal except for `\'`. Double quotes support C's escapes, `\0NNN` and `\$`. Both may span lines,
/// and another definition may follow on the same line. Outside single quotes, variables are interpolated from `lookup`,
/// then from earlier definitions, and then from `fallback`. A name without `=` takes its value from `lookup` or
/// `fallback`. With `raw`, everything after `=` is literal.
///
/// Returns the variables that were referenced but not set, with their line numbers.
///
/// # Errors
///
/// Returns the first invalid line.
pub fn parse(
    text: &str,
    raw: bool,
    lookup: &dyn Fn(&str) -> Option<String>,
    fallback: &dyn Fn(&str) -> Option<String>,
    expansion: &Expansion,
    variables: &mut BTreeMap<String, String>,
) -> Result<Vec<(u32, String)>, SyntaxError> {
    let mut unset = Vec::new();
    let mut rest = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut line = 1;

    // Compose would read such a file as one line, and silently lose its variables.
    if !rest.contains('\n') && rest.trim().contains('\r') {
        return Err(SyntaxError { line, message: "the lines end in CR; save the file with LF or CRLF".into() });
    }

    while !rest.is_empty() {
        let first_line = line;
        let wrong = move |message: &str| SyntaxError { line: first_line, message: message.into() };

        // A definition ends with its line, unless its value is quoted.
        let from_here = rest;
        let (here, below) = rest.split_once('\n').unwrap_or((rest, ""));
        rest = below;
        line += 1;

        let written = here.trim();
        if written.is_empty() || written.starts_with('#') {
            continue;
        }
        if variables.len() >= VARIABLES_MAX {
            return Err(wrong("too many variables"));
        }
        if !expansion.charge(VARIABLE_BYTES) {
            return Err(wrong(&Expansion::message()));
        }

        let (name, value) = split_definition(written, raw);
        if name.contains(|c: char| c.is_whitespace() || c == '\0' || "'\"$".contains(c)) {
            return Err(wrong("expected NAME=VALUE"));
        }
        // Compose accepts a line without a name, such as a rule of equals signs.
        if name.is_empty() {
            continue;
        }
        let Some(value) = value else {
            variables.extend(lookup(name).or_else(|| fallback(name)).map(|value| (name.to_string(), value)));
            continue;
        };
        if raw {
            // Only the line ending is removed from the value.
            let value = here.split_once('=').map_or("", |(_, value)| value).trim_end_matches('\r');
            variables.insert(name.into(), value.into());
            continue;
        }

        let value = value.trim_start();
        let is_literal = value.starts_with('\'');
        let mut value = match value.chars().next() {
            Some(quote @ ('\'' | '"')) => {
                // A quoted value may span lines, so the search covers the rest of the file.
                let opened = here.trim_end().len() - value.len() + 1;
                let tail = &from_here[opened..];
                let end = closing(tail, quote).ok_or_else(|| wrong("unterminated quote"))?;
                let quoted = &tail[..end];

                // Another definition may follow on the line of the closing quote.
                rest = &tail[end + 1..];
                line = first_line + quoted.matches('\n').count() as u32;
                if is_literal { without_escaped_quotes(quoted) } else { unescaped(quoted) }
            }
            _ => uncommented(value).to_string(),
        };

        if !is_literal {
            let lookup =
                |name: &str| lookup(name).or_else(|| expansion.copy(variables.get(name)?)).or_else(|| fallback(name));
            let mut missing = Vec::new();
            value = interpolate::fill(&value, &lookup, &mut missing).map_err(|error| wrong(&describe(error)))?;
            unset.extend(missing.into_iter().map(|name| (first_line, name)));
        }

        if expansion.is_exceeded() {
            return Err(wrong(&Expansion::message()));
        }
        if value.contains('\0') {
            return Err(wrong("a value cannot contain a NUL character"));
        }
        variables.insert(name.into(), value);
    }
    Ok(unset)
}

/// Splits `[export] NAME=VALUE` into the name and the value, if any. Without `raw`, a colon also separates them.
fn split_definition(written: &str, raw: bool) -> (&str, Option<&str>) {
    let written = match written.strip_prefix("export") {
        Some(after) if after.starts_with([' ', '\t']) => after.trim_start(),
        _ => written,
    };

    let parts = if raw { written.split_once('=') } else { written.split_once(['=', ':']) };
    match parts {
        Some((name, value)) => (name.trim_end(), Some(value)),
        None => (written.trim_end(), None),
    }
}

fn describe(error: InterpolationError) -> String {
    match error {
        InterpolationError::Required { name, message } => format!("the required variable {name} is not set: {message}"),
        InterpolationError::Malformed | InterpolationError::TooDeep => {
            "invalid ${ expression; use single quotes for literal text".into()
        }
    }
}

/// The first line, other than a comment, in which invalid UTF-8 was replaced.
pub fn garbled_line(text: &str) -> Option<u32> {
    let is_garbled = |line: &str| !line.trim_start().starts_with('#') && uncommented(line).contains('\u{fffd}');
    (1..).zip(text.lines()).find(|(_, line)| is_garbled(line)).map(|(number, _)| number)
}

/// Finds the closing quote. A backslash escapes the next character.
fn closing(text: &str, quote: char) -> Option<usize> {
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            c if c == quote => return Some(at),
            _ => {}
        }
    }
    None
}

/// Resolves `\'` in single-quoted text. Other backslashes stay.
fn without_escaped_quotes(text: &str) -> String {
    // The text ends before the first quote that is not escaped, so every quote in it is.
    text.replace("\\'", "'")
}

/// Resolves escapes. `\$` becomes `$$`, which interpolation turns into a dollar sign.
fn unescaped(text: &str) -> String {
    const ESCAPES: [(char, &str); 10] = [
        ('a', "\x07"),
        ('b', "\x08"),
        ('f', "\x0c"),
        ('n', "\n"),
        ('r', "\r"),
        ('t', "\t"),
        ('v', "\x0b"),
        ('$', "$$"),
        ('"', "\""),
        ('\\', "\\"),
    ];
    let mut read = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('\\') {
        read.push_str(before);
        if let Some((_, meaning)) = ESCAPES.iter().find(|(letter, _)| after.starts_with(*letter)) {
            read.push_str(meaning);
            rest = &after[1..];
            continue;
        }
        // Compose drops the zero even if no octal number follows it.
        let digits = after.strip_prefix('0');
        let octal = digits.and_then(|digits| digits.get(..3)).filter(|digits| !digits.starts_with('+'));
        match octal.and_then(|octal| u8::from_str_radix(octal, 8).ok()) {
            Some(code) => {
                read.push(char::from(code));
                rest = &after[4..];
            }
            None => {
                read.push('\\');
                rest = digits.unwrap_or(after);
            }
        }
    }
    read + rest
}

/// Removes a trailing comment. A comment needs a space before it, so `#ff0000` is a value, and so is `#` after a tab.
fn uncommented(value: &str) -> &str {
    value.split_once(" #").map_or(value, |(value, _)| value).trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` after a file that set FILE, in a shell that has HOME.
    fn read(text: &str) -> Result<BTreeMap<String, String>, SyntaxError> {
        let mut variables = BTreeMap::from([("FILE".to_string(), "before".to_string())]);
        parse(
            text,
            false,
            &|name| (name == "HOME").then(|| "/root".to_string()),
            &|_| None,
            &Expansion::default(),
            &mut variables,
        )?;
        Ok(variables)
    }

    #[test]
    fn values_are_read_as_compose_reads_them() {
        let text = "\u{feff}# a comment\n\nA=1\nexport B = two words # said\r\nC='$A # #'\nD=\"x\\ty\\$A $A\"\nE=$A/$HOME\nF=\nG\nH: yaml\nI=a#b\nJ=\"one\ntwo\" # both\nK='it\nis'\nL=${NONE:-x}\nM=\"A\"\nN=A=B\nO=#ff0000 # red\nHOME=/else\nP=$HOME $FILE\n";
        let want = [
            ("A", "1"),
            ("B", "two words"),
            ("C", "$A # #"),
            ("D", "x\ty$A 1"),
            ("E", "1//root"),
            ("F", ""),
            ("FILE", "before"),
            ("H", "yaml"),
            ("HOME", "/else"),
            ("I", "a#b"),
            ("J", "one\ntwo"),
            ("K", "it\nis"),
            ("L", "x"),
            ("M", "A"),
            ("N", "A=B"),
            ("O", "#ff0000"),
            ("P", "/root before"),
        ];
        let set = read(text).unwrap();
        assert_eq!(set.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect::<Vec<_>>(), want);
        let mut raw = BTreeMap::new();
        parse("A='1' # $x \nB\n", true, &|_| None, &|_| None, &Expansion::default(), &mut raw).unwrap();
        assert_eq!(raw, BTreeMap::from([("A".to_string(), "'1' # $x ".to_string())]));
    }

    #[test]
    fn unset_variables_are_reported_with_their_line() {
        let unset = parse(
            "A=1\nB=\"\n$A$C\"\nD='$E'\n",
            false,
            &|_| None,
            &|_| None,
            &Expansion::default(),
            &mut BTreeMap::new(),
        );
        assert_eq!(unset.unwrap(), [(2, "C".to_string())]);
    }

    #[test]
    fn errors_name_their_line() {
        for (text, line) in [
            ("A=1\n====\n'B'=2\n", 3),
            ("A='1\n2", 1),
            ("A=\"1\n2\"\nB=\"x\" y z\n", 3),
            ("A B=1", 1),
            ("# a comment\rA=1\r", 1),
            ("A=1\nB=${ x}", 2),
            ("A=${B:?is needed}", 1),
        ] {
            assert_eq!(read(text).unwrap_err().line, line, "{text:?}");
        }
    }
}
