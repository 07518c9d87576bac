//! Guards the frozen files: an edit needs a matching change of `SHA256SUMS`, which a reviewer sees.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rialto_compat::{RELEASES, releases, sha256};

fn names_in(directory: &Path) -> BTreeSet<String> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn every_recorded_release_is_checked() {
    assert_eq!(names_in(&releases()), RELEASES.map(String::from).into());
}

#[test]
fn the_frozen_files_are_unchanged() {
    for release in RELEASES {
        let directory = releases().join(release);
        let sums = fs::read_to_string(directory.join("SHA256SUMS")).unwrap();
        let mut sums: BTreeMap<&str, &str> =
            sums.lines().map(|line| line.split_once("  ").unwrap()).map(|(sum, name)| (name, sum)).collect();
        for name in names_in(&directory).iter().filter(|name| *name != "SHA256SUMS") {
            let Some(sum) = sums.remove(name.as_str()) else {
                panic!("{release}/{name} is new; freeze it with `sha256sum {name} >>SHA256SUMS`");
            };
            let actual = sha256(&fs::read(directory.join(name)).unwrap());
            assert_eq!(actual, sum, "{release}/{name} changed; restore it and fix the code");
        }
        assert!(sums.is_empty(), "{release} lacks the files {:?}; restore them", sums.keys());
    }
}
