//! Tests that a damaged database either opens with all its committed rows or is reported as damaged.

use std::os::unix::fs::FileExt;

use super::*;

const ROWS: TableDefinition<u64, &str> = TableDefinition::new("rows");
const COUNT: u64 = 12;

fn value(key: u64) -> String {
    format!("value-{key:04}-{}", "x".repeat(600))
}

fn insert(database: &Database, key: u64) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(ROWS)?.insert(key, value(key).as_str())?;
    database.commit(transaction)
}

fn rows(database: &Database) -> Vec<String> {
    let table = database.begin_read().unwrap().open_table(ROWS).unwrap();
    table.iter().unwrap().map(|row| row.unwrap().1.value().to_owned()).collect()
}

/// Creates a database with one commit for each row.
fn filled(path: &Path, cache_bytes: usize) -> Database {
    let mut empty = redb::Database::create(path).unwrap();
    empty.compact().unwrap();
    drop(empty);
    let database = Database::open(path, cache_bytes).unwrap();
    (0..COUNT).for_each(|key| insert(&database, key).unwrap());
    database
}

/// A directory in memory if there is one, because these tests sync thousands of times.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// The offsets of all copies of a row's value.
fn offsets(file: &[u8], key: u64) -> Vec<usize> {
    let wanted = format!("value-{key:04}");
    (0..file.len()).filter(|at| file[*at..].starts_with(wanted.as_bytes())).collect()
}

/// Opens a copy of `file` with one bit flipped. Returns whether it was reported as damaged.
fn is_detected(path: &Path, file: &[u8], bit: usize) -> bool {
    let mut damaged = file.to_vec();
    damaged[bit / 8] ^= 1 << (bit % 8);
    fs::write(path, damaged).unwrap();
    // The first attempt may change the file, which must not hide the damage from the second.
    let attempt = || match Database::open(path, 1 << 20) {
        Ok(database) => {
            assert!(rows(&database) == (0..COUNT).map(value).collect::<Vec<_>>(), "bit {bit} changed the rows");
            false
        }
        Err(OpenError::Damaged(_)) => true,
        Err(other) => panic!("bit {bit}: {other}"),
    };
    attempt() && attempt()
}

#[test]
fn no_flip_in_the_header_or_at_the_start_of_a_page_changes_the_rows() {
    let dir = directory();
    let path = dir.path().join("test.redb");
    let database = filled(&path, 1 << 20);
    let killed = fs::read(&path).unwrap();
    drop(database);
    let closed = fs::read(&path).unwrap();
    for file in [killed, closed] {
        // The flags and the layout, a sample of the two commit slots, and the mark.
        let mark = mark::OFFSET as usize * 8;
        let header = (64..32 * 8).chain((32 * 8..320 * 8).step_by(11)).chain((mark..mark + 24 * 8).step_by(7));
        let pages = (4_096..file.len()).step_by(4_096).filter(|at| file[*at] != 0);
        let starts = pages.flat_map(|at| (at * 8..at * 8 + 64).step_by(7));
        let detected = header.chain(starts).filter(|bit| is_detected(&path, &file, *bit)).count();
        assert!(detected > 100, "{detected}");
    }
}

#[test]
fn a_damaged_last_commit_is_not_mistaken_for_a_torn_write() {
    let dir = directory();
    let path = dir.path().join("test.redb");
    let database = filled(&path, 1 << 20);
    let mut killed = fs::read(&path).unwrap();
    drop(database);
    let [last] = offsets(&killed, COUNT - 1)[..] else { panic!("the last row was written once") };
    assert!(is_detected(&path, &killed, last * 8));

    // The same file with the previous mark is the result of a power loss during the commit.
    killed[last] ^= 1;
    fs::write(&path, &killed).unwrap();
    mark::write(&File::options().write(true).open(&path).unwrap(), COUNT - 1).unwrap();
    assert_eq!(rows(&Database::open(&path, 1 << 20).unwrap()).len() as u64, COUNT - 1);
}

#[test]
fn damage_to_an_open_file_is_not_copied_into_new_pages() {
    let dir = directory();
    let path = dir.path().join("test.redb");
    let database = filled(&path, 0);
    let file = File::options().write(true).open(&path).unwrap();
    for at in offsets(&fs::read(&path).unwrap(), COUNT - 1) {
        file.write_all_at(b"V", at as u64).unwrap();
    }
    let error = insert(&database, COUNT).unwrap_err();
    assert!(error.to_string().contains("test.redb is damaged"), "{error}");
    drop(database);
    assert!(matches!(Database::open(&path, 0), Err(OpenError::Damaged(_))));
}

#[test]
fn truncated_and_foreign_files_are_damaged_but_a_busy_one_is_not() {
    let dir = directory();
    let path = dir.path().join("test.redb");
    let database = filled(&path, 1 << 20);
    assert!(matches!(Database::open(&path, 0), Err(OpenError::Unavailable(_))));
    drop(database);
    let good = fs::read(&path).unwrap();
    for bytes in [&[][..], &good[..100], &good[..4_096], &good[..good.len() / 2], &[0; 8_192], b"text"] {
        fs::write(&path, bytes).unwrap();
        assert!(matches!(Database::open(&path, 0), Err(OpenError::Damaged(_))), "{} bytes", bytes.len());
    }
}

#[test]
fn plain_redb_can_use_the_file_before_and_after() {
    let dir = directory();
    let path = dir.path().join("test.redb");
    let write_plainly = |key| {
        let database = redb::Database::create(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        transaction.open_table(ROWS).unwrap().insert(key, "plain").unwrap();
        transaction.commit().unwrap();
    };
    write_plainly(0);
    let database = Database::open(&path, 0).unwrap();
    assert!(database.is_legacy());
    insert(&database, 1).unwrap();
    drop(database);
    write_plainly(2);
    let database = Database::open(&path, 0).unwrap();
    assert!(!database.is_legacy() && rows(&database).len() == 3);
    let mark = b"rialto\0\x01\x01\0\0\0\0\0\0\0\xfe\xff\xff\xff\xff\xff\xff\xff";
    assert_eq!(fs::read(&path).unwrap()[2_048..2_072], *mark, "the format of the mark is fixed");
}
