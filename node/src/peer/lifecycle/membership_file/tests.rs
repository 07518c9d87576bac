use super::*;

/// A member whose data directory is on a disk of its own, and which has joined with the token `old`.
struct Member {
    _root: tempfile::TempDir,
    file: PathBuf,
    disk: PathBuf,
    data: PathBuf,
}

impl Member {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let disk = root.path().canonicalize().unwrap().join("data disk");
        let member = Self { file: root.path().join("etc/membership"), data: disk.join("rialto"), disk, _root: root };
        fs::create_dir_all(&member.data).unwrap();
        fs::write(member.data.join(KEY_FILE), "").unwrap();
        write_record(&member.file, &member.data, Some("old".into()), ClusterId([1; 16]), &member.mounts(true)).unwrap();
        member
    }

    fn mounts(&self, is_mounted: bool) -> Mounts {
        let point = self.disk.display().to_string().replace(' ', "\\040");
        let disk = format!("/dev/vdb {point} xfs nofail 0 0\n");
        let trigger = format!("systemd-1 {point} autofs rw 0 0\n");
        Mounts::of_tables(if is_mounted { &disk } else { &trigger }, &disk)
    }

    fn waits(&self, data: &Path, request: Option<&str>, is_mounted: bool) -> Option<String> {
        reason_to_wait(&self.file, data, request, || self.mounts(is_mounted))
    }
}

#[test]
fn a_member_waits_for_its_disk_whatever_lies_beneath_the_mount_point() {
    let member = Member::new();
    let reason = format!("{} is not mounted", member.disk.display());
    for request in [None, Some("old"), Some("new")] {
        assert_eq!(member.waits(&member.data, request, true), None);
        assert_eq!(member.waits(&member.data, request, false).as_ref(), Some(&reason));
    }

    fs::remove_dir_all(&member.disk).unwrap();
    assert_eq!(member.waits(&member.data, Some("new"), false), Some(reason));
    assert!(!member.disk.exists());

    fs::remove_file(&member.file).unwrap();
    assert_eq!(member.waits(&member.data, None, false), None);
}

#[test]
fn only_a_new_request_starts_anew_in_an_emptied_directory() {
    let member = Member::new();
    fs::remove_dir_all(&member.data).unwrap();
    for (request, waits) in [(None, true), (Some("old"), true), (Some("new"), false)] {
        assert_eq!(member.waits(&member.data, request, true).is_some(), waits, "{request:?}");
    }
}

#[test]
fn another_directory_waits_only_for_a_planned_disk() {
    let member = Member::new();
    assert_eq!(member.waits(Path::new("/srv/other"), None, false), None);
    assert_eq!(member.waits(&member.disk.join("other"), None, true), None);
    assert!(member.waits(&member.disk.join("other"), None, false).is_some());
}

#[test]
fn a_damaged_file_still_prevents_a_new_start() {
    let member = Member::new();
    fs::write(&member.file, "").unwrap();
    assert_eq!(member.waits(&member.data, None, true), None);

    fs::remove_dir_all(&member.data).unwrap();
    assert!(member.waits(&member.data, None, true).is_some());
}
