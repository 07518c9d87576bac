//! Splits a command line into arguments as Compose does, without running a shell.

/// An unterminated quote or a trailing backslash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unclosed(pub char);

/// Splits at whitespace. Returns the arguments, and the shell operator at which the command ends, if any.
///
/// Single quotes are literal. Elsewhere a backslash escapes the next character, and `\n` and `\t` are a newline and a
/// tab. `$(…)` and `` `…` `` stay one argument. Nothing is expanded.
pub fn split(line: &str) -> Result<(Vec<String>, Option<char>), Unclosed> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    // The character that ends the current quotation or substitution.
    let mut closer = None;
    let mut rest = line.chars();
    while let Some(c) = rest.next() {
        match (closer, c) {
            (Some('\'' | '"'), c) if closer == Some(c) => closer = None,
            (Some('\''), c) => word.get_or_insert_default().push(c),
            (_, '\\') => word.get_or_insert_default().push(match rest.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some(c) => c,
                None => return Err(Unclosed(closer.unwrap_or('\\'))),
            }),
            (None, ' ' | '\t' | '\n' | '\r') => words.extend(word.take()),
            (None, '\'' | '"') => {
                closer = Some(c);
                word.get_or_insert_default();
            }
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The number in `2>` belongs to the operator.
                words.extend(word.filter(|word| c != '>' || !word.starts_with(|c: char| c.is_ascii_digit())));
                return Ok((words, Some(c)));
            }
            _ => {
                let word = word.get_or_insert_default();
                closer = match (closer, c) {
                    (None, '`') => Some('`'),
                    (None, '(') if word.ends_with('$') => Some(')'),
                    _ => closer.filter(|closer| *closer != c),
                };
                word.push(c);
            }
        }
    }
    words.extend(word);
    closer.map_or(Ok((words, None)), |closer| Err(Unclosed(closer)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitting_follows_compose() {
        for (line, words) in [
            ("", vec![]),
            ("  \t ", vec![]),
            ("sleep 5", vec!["sleep", "5"]),
            ("sh -c 'echo \"a b\"; exit 3'", vec!["sh", "-c", "echo \"a b\"; exit 3"]),
            (r#"a"b c"d 'e'f"#, vec!["ab cd", "ef"]),
            (r#"echo "a\"b\n\\""#, vec!["echo", "a\"b\n\\"]),
            (r"a\ b \\", vec!["a b", r"\"]),
            ("'' \"\"", vec!["", ""]),
            ("echo $(date -u) `id -u` '&&' b && c", vec!["echo", "$(date -u)", "`id -u`", "&&", "b"]),
            ("a 2> b", vec!["a"]),
        ] {
            assert_eq!(split(line).unwrap().0, words, "{line:?}");
        }
    }

    #[test]
    fn unterminated_quotes_are_errors() {
        assert_eq!(split("echo 'a"), Err(Unclosed('\'')));
        assert_eq!(split("echo \"a"), Err(Unclosed('"')));
        assert_eq!(split("echo \"a\\"), Err(Unclosed('"')));
        assert_eq!(split("echo a\\"), Err(Unclosed('\\')));
    }
}
