//! The rules of `.dockerignore`. The last rule that matches a path or one of its parents decides.

use regex::RegexSet;

/// The rules of one directory.
#[derive(Clone, Debug, Default)]
pub struct Ignore {
    patterns: RegexSet,
    /// For each pattern that is an exception, its start before any wildcard.
    exceptions: Vec<Option<String>>,
}

impl Ignore {
    /// Reads the text of an ignore file.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut patterns = Vec::new();
        let mut exceptions = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#')) {
            let line = line.trim();
            let pattern = clean(line.strip_prefix('!').unwrap_or(line).trim());
            if !pattern.is_empty() {
                let start = pattern.split(['*', '?', '[', '\\']).next().unwrap_or_default();
                exceptions.push(line.starts_with('!').then(|| start.to_string()));
                patterns.push(expression(&pattern));
            }
        }
        let patterns = RegexSet::new(patterns).map_err(|_| "a pattern is invalid, or there are too many")?;
        Ok(Self { patterns, exceptions })
    }

    /// Whether a relative path is left out.
    pub fn excludes(&self, path: &str) -> bool {
        !self.patterns.is_empty()
            && self.patterns.matches(path).iter().next_back().is_some_and(|rule| self.exceptions[rule].is_none())
    }

    /// Whether an exception may keep something inside a directory that is left out.
    pub fn may_keep_below(&self, directory: &str) -> bool {
        let directory = format!("{directory}/");
        self.exceptions.iter().flatten().any(|start| start.starts_with(&directory) || directory.starts_with(start))
    }
}

fn clean(pattern: &str) -> String {
    let mut parts = Vec::new();
    for part in pattern.split('/').filter(|part| !matches!(*part, "" | ".")) {
        match parts.last() {
            Some(last) if part == ".." && *last != ".." => _ = parts.pop(),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

fn expression(pattern: &str) -> String {
    let mut text = String::from("(?s)^");
    let mut chars = pattern.chars().peekable();
    let mut is_in_class = false;
    while let Some(one) = chars.next() {
        match one {
            '\\' => text += &regex::escape(&chars.next().unwrap_or('\\').to_string()),
            '[' | ']' if is_in_class == (one == ']') => {
                is_in_class = !is_in_class;
                text.push(one);
            }
            '^' | '-' if is_in_class => text.push(one),
            '*' if !is_in_class && chars.next_if_eq(&'*').is_some() => {
                text += if chars.next_if_eq(&'/').is_some() { "(?:.*/)?" } else { ".*" };
            }
            '*' if !is_in_class => text += "[^/]*",
            '?' if !is_in_class => text += "[^/]",
            _ => text += &regex::escape(&one.to_string()),
        }
    }
    text + "(?:/|$)"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_rule_for_a_path_or_its_parents_decides() {
        for (rules, excluded, kept) in [
            (
                "\u{feff}/node_modules/\r\n#a\n.\n../x",
                "node_modules node_modules/a",
                "a/node_modules node_modules2 #a x",
            ),
            ("*.md\n!README.md", "a.md b.md/c", "README.md notes/a.md amd"),
            ("**/*.log\na/**/z\n**.pyc", "x.log a/b/x.log a/z a/b/c/z a/b.pyc", "az b/z"),
            ("*\n! ./src/app\nsrc/app/key", ".git/HEAD src src/other src/app/key", "src/app src/app/main"),
            ("te?t\n[a-c]1\n[^a]2\nc++\n\\[id\\]", "text b1 b2 c++ [id]", "te/t d1 a2 cc i"),
        ] {
            let ignore = Ignore::parse(rules).unwrap();
            excluded.split(' ').for_each(|path| assert!(ignore.excludes(path), "{rules:?} keeps {path}"));
            kept.split(' ').for_each(|path| assert!(!ignore.excludes(path), "{rules:?} excludes {path}"));
        }
        assert!(Ignore::parse("[z-a]").is_err());
    }

    #[test]
    fn only_a_directory_with_an_exception_must_be_read() {
        let ignore = Ignore::parse("*\n!src/app/*.py").unwrap();
        assert_eq!(
            ["src", "src/app", "data", "sr"].map(|path| ignore.may_keep_below(path)),
            [true, true, false, false]
        );
    }
}
