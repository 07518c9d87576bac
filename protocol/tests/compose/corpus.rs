//! Every file of the Compose corpus either parses or is rejected for the expected keys.

use std::fs;

use rialto_protocol::compose::{self, Inputs, NoInputs, Options, ReadError, Source};

/// Pretends that every referenced file exists.
struct ReferencedFiles;

impl Inputs for ReferencedFiles {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        match path {
            ".env" => Err(ReadError::Missing),
            path => Ok(Source { name: path.into(), text: "beside".into() }),
        }
    }

    fn variable(&self, name: &str) -> Option<String> {
        NoInputs.variable(name)
    }
}

/// The keys for which each file is rejected. Files that are not listed must parse.
const REFUSED: [(&str, &[&str]); 1] =
    [("wasmedge-mysql-nginx_compose.yml", &["services.backend.platform", "services.backend.runtime"])];

#[test]
fn corpus_files_parse_or_are_rejected_for_the_expected_keys() {
    let Some(directory) = super::corpus() else { return super::skipped() };
    let mut count = 0;
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if !name.ends_with("_compose.yaml") && !name.ends_with("_compose.yml") {
            continue;
        }
        count += 1;
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().count() as u32;
        let source = Source { name: name.clone(), text };
        let read = compose::load_files(vec![source], &Options::default(), &ReferencedFiles);
        let wanted = REFUSED.iter().find(|(file, _)| *file == name).map_or(&[][..], |(_, keys)| keys);
        let problems = read.err().unwrap_or_default();
        let messages: Vec<String> = problems.iter().map(ToString::to_string).collect();
        let keys: Vec<&str> = problems.iter().map(|problem| problem.key.as_str()).collect();
        for key in wanted {
            assert!(keys.contains(key), "{name} is not refused for {key}:\n{}", messages.join("\n"));
        }
        for key in keys {
            assert!(wanted.contains(&key), "{name} is refused for {key}:\n{}", messages.join("\n"));
        }
        for problem in &problems {
            assert!((1..=lines).contains(&problem.line) && problem.column > 0, "{name}: {problem}");
        }
    }
    assert!(count >= 20, "{count} files were read");
}
