//! Guards the frozen files: an edit needs a matching change of `SHA256SUMS`, which a reviewer sees.

use std::fs;

use rialto_compat::{releases, sha256};

#[test]
fn the_frozen_files_are_unchanged() {
    for release in fs::read_dir(releases()).unwrap() {
        let release = release.unwrap().path();
        let names = fs::read_dir(&release).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let line = |name: String| format!("{}  {name}", sha256(&fs::read(release.join(&name)).unwrap()));
        let mut actual: Vec<String> = names.filter(|name| name != "SHA256SUMS").map(line).collect();
        let sums = fs::read_to_string(release.join("SHA256SUMS")).unwrap();
        let mut recorded: Vec<&str> = sums.lines().collect();
        actual.sort();
        recorded.sort();
        assert_eq!(actual, recorded, "a file in {} changed; restore it and fix the code", release.display());
    }
}
