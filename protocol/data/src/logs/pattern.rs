//! Finds the lines that match a regular expression.

use std::ops::Range;

use memchr::{memchr, memrchr};
use regex::bytes::{Regex, RegexBuilder};

/// The maximum length of a pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 1_024;

/// A regular expression that applies to each line, as in `grep -E`.
#[derive(Clone, Debug)]
pub struct Pattern(Regex);

impl Pattern {
    /// # Errors
    ///
    /// Returns a message if the expression is invalid or too large.
    pub fn new(text: &str, ignores_case: bool) -> Result<Self, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("the pattern is longer than {PATTERN_BYTES_MAX} bytes"));
        }
        // The lines of a task with a terminal end with CR LF.
        let built = RegexBuilder::new(text).multi_line(true).crlf(true).case_insensitive(ignores_case).build();
        built.map(Self).map_err(|error| {
            let message = error.to_string();
            let cause = message.lines().last().unwrap_or_default().trim_start_matches("error: ");
            format!("the pattern is not a valid regular expression: {cause}")
        })
    }

    /// Returns the runs of matching lines, with their newlines. It searches the whole text at once, which is many times
    /// faster than a search of each line.
    pub fn lines_in(&self, text: &[u8]) -> Vec<Range<usize>> {
        let line_end = |from: usize| memchr(b'\n', &text[from..]).map_or(text.len(), |length| from + length);
        let (mut runs, mut next) = (Vec::<Range<usize>>::new(), 0);
        while next < text.len()
            && let Some(found) = self.0.find_at(text, next)
        {
            next = memrchr(b'\n', &text[..found.start()]).map_or(0, |end| end + 1);
            // A match that spans lines does not count, but it may hide matches within them.
            let spans_lines = line_end(found.start()) < found.end();
            while next <= found.end() && next < text.len() {
                let (start, end) = (next, line_end(next));
                next = end + 1;
                if !spans_lines || self.0.is_match(&text[start..end]) {
                    let end = next.min(text.len());
                    match runs.last_mut() {
                        Some(last) if last.end == start => last.end = end,
                        _ => runs.push(start..end),
                    }
                }
            }
        }
        runs
    }

    /// Returns the matching lines. Each ends with a newline.
    pub fn filter(&self, text: &[u8]) -> Vec<u8> {
        let mut kept = Vec::new();
        self.lines_in(text).into_iter().for_each(|run| kept.extend_from_slice(&text[run]));
        if kept.last().is_some_and(|last| *last != b'\n') {
            kept.push(b'\n');
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_is_that_of_a_search_of_each_line() {
        let texts = ["", "\n", "a", "a\n\nb a\nb\n", "a\nb\na b\n\n", "x\nb", "A\n \nab"];
        for expression in ["", "a", "^$", "^b", "b$", r"a\s+b", "[^x]*b", r"\s", r"a\nb|b", "(?s)a.*b", r"\bb\b"] {
            let pattern = Pattern::new(expression, false).unwrap();
            for text in texts {
                let lines = text.split_terminator('\n').filter(|line| pattern.0.is_match(line.as_bytes()));
                let expected: String = lines.map(|line| format!("{line}\n")).collect();
                let found = String::from_utf8(pattern.filter(text.as_bytes())).unwrap();
                assert_eq!(found, expected, "{expression:?} in {text:?}");
            }
        }
    }

    #[test]
    fn case_and_invalid_text_are_handled() {
        assert_eq!(Pattern::new("größe$", true).unwrap().filter(b"\xff GR\xc3\x96\xc3\x9fE\r\nno\n").len(), 11);
        assert!(Pattern::new("^$", false).unwrap().lines_in(b"a\r\n").is_empty());
        assert!(Pattern::new("(a", false).unwrap_err().ends_with("unclosed group"));
        assert!(Pattern::new(&"a".repeat(PATTERN_BYTES_MAX + 1), false).unwrap_err().contains("longer"));
    }
}
