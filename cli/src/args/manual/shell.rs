//! Finds the `rialto` commands and the YAML here-documents in a shell script. It knows only the syntax that pages use.

use std::iter::Peekable;
use std::str::Chars;

/// Words that may stand before a command.
const PREFIXES: [&str; 9] = ["sudo", "if", "then", "do", "while", "until", "!", "time", "exec"];

/// Returns the lines that the user types in a transcript, whose prompt is `$`.
pub fn typed(transcript: &str) -> String {
    let mut script = String::new();
    for line in transcript.lines() {
        let continued = script.ends_with("\\\n").then_some(line);
        script.extend(line.strip_prefix("$ ").or(continued).map(|line| format!("{line}\n")));
    }
    script
}

/// Returns the script without its here-documents, and each of those with the line that opens it.
fn split(script: &str) -> (String, Vec<(&str, String)>) {
    let mut rest = String::new();
    let mut documents = Vec::new();
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        rest += &format!("{line}\n");
        let Some((_, after)) = line.split_once("<<").filter(|_| !line.contains("<<<")) else { continue };
        let end = after.split_whitespace().next().unwrap_or_default().trim_matches(['\'', '"']);
        let body = lines.by_ref().take_while(|line| *line != end);
        documents.push((line, body.map(|line| format!("{line}\n")).collect()));
    }
    (rest, documents)
}

/// Returns the here-documents that a script writes to a YAML file or deploys.
pub fn yaml_documents(script: &str) -> Vec<String> {
    let is_yaml = |opening: &str| [".yaml", ".yml", "-f - "].iter().any(|mark| opening.contains(mark));
    split(script).1.into_iter().filter(|(opening, _)| is_yaml(opening)).map(|(_, body)| body).collect()
}

/// Returns the words of each `rialto` command, without redirections.
pub fn commands(script: &str) -> Vec<Vec<String>> {
    let mut all = Vec::new();
    read_list(&mut split(script).0.chars().peekable(), &mut all);
    let is_prefix = |word: &String| PREFIXES.contains(&word.as_str()) || word.contains('=') || word.ends_with('#');
    let commands = all.into_iter().map(|words| words.into_iter().skip_while(is_prefix).collect::<Vec<_>>());
    commands.filter(|words| words.first().is_some_and(|program| program == "rialto")).collect()
}

/// Reads commands up to a closing parenthesis or the end.
fn read_list(text: &mut Peekable<Chars<'_>>, all: &mut Vec<Vec<String>>) {
    let mut words = Vec::new();
    while let Some(&next) = text.peek() {
        match next {
            ' ' | '\t' => drop(text.next()),
            '#' => while text.next_if(|c| *c != '\n').is_some() {},
            '<' | '>' => {
                while text.next_if(|c| "<>& ".contains(*c)).is_some() {}
                read_word(text, all);
            }
            '\n' | ';' | '|' | '&' | '(' | ')' => {
                text.next();
                all.push(std::mem::take(&mut words));
                match next {
                    '(' => read_list(text, all),
                    ')' => return,
                    _ => {}
                }
            }
            _ => {
                let word = read_word(text, all);
                let is_descriptor = word.as_deref() == Some("2") && text.peek() == Some(&'>');
                words.extend(word.filter(|_| !is_descriptor));
            }
        }
    }
    all.push(words);
}

/// Reads one word, or only a line's continuation. A command substitution adds to `all`, and leaves its `$` in the word.
fn read_word(text: &mut Peekable<Chars<'_>>, all: &mut Vec<Vec<String>>) -> Option<String> {
    let mut word: Option<String> = None;
    let mut quote = None;
    while let Some(next) = text.next_if(|c| quote.is_some() || !" \t\n;|&()<>".contains(*c)) {
        match (next, quote) {
            ('\'' | '"', None) => {
                quote = Some(next);
                word.get_or_insert_default();
            }
            (_, Some(open)) if next == open => quote = None,
            ('\\', None | Some('"')) => {
                if let Some(escaped) = text.next().filter(|c| *c != '\n') {
                    word.get_or_insert_default().push(escaped);
                }
            }
            _ => {
                word.get_or_insert_default().push(next);
                if next == '$' && quote != Some('\'') && text.next_if_eq(&'(').is_some() {
                    read_list(text, all);
                }
            }
        }
    }
    word
}

#[test]
fn commands_are_found_in_pipes_substitutions_and_continued_lines() {
    let script = "m1# A=1 rialto a 'b c' \\\n  d >e 2>&1 | rialto f \"$(rialto g)\" # rialto h\ncat >i.yaml <<'E'\nrialto j\nE\n";
    let found: Vec<String> = commands(script).iter().map(|words| words.join(",")).collect();
    assert_eq!(found, ["rialto,a,b c,d", "rialto,g", "rialto,f,$"]);
    assert_eq!(yaml_documents(script), ["rialto j\n"]);
}
