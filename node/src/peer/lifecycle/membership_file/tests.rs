use super::*;

/// A member whose data directory is on a disk of its own, and which has joined with the token `old`.
struct Member {
    _root: tempfile::TempDir,
    file: PathBuf,
    disk: PathBuf,
    data: PathBuf,
    is_blank: bool,
}

impl Member {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let disk = root.path().canonicalize().unwrap().join("data disk");
        let member = Self {
            file: root.path().join("etc/membership"),
            data: disk.join("rialto"),
            disk,
            is_blank: false,
            _root: root,
        };
        fs::create_dir_all(&member.data).unwrap();
        fs::write(member.data.join(CLUSTER_FILE), "").unwrap();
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
        reason_to_wait(&self.file, data, request, || self.mounts(is_mounted), |_| self.is_blank)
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
fn a_failed_join_frees_only_a_machine_that_has_given_up_its_cluster() {
    let member = Member::new();
    fs::remove_file(member.data.join(CLUSTER_FILE)).unwrap();
    fs::write(member.data.join(KEY_FILE), "").unwrap();
    assert!(member.waits(&member.data, None, true).is_some());

    fs::create_dir(archive_in(&member.data, "01010101")).unwrap();
    assert_eq!(member.waits(&member.data, None, true), None);
}

#[test]
fn a_member_takes_another_directory_only_on_purpose() {
    let member = Member::new();
    let other = member.disk.join("other");
    for (request, waits) in [(None, true), (Some("old"), true), (Some("new"), false)] {
        assert_eq!(member.waits(&other, request, true).is_some(), waits, "{request:?}");
    }

    // The installation's cluster, the member's own, and one that the machine has joined there.
    fs::create_dir(&other).unwrap();
    for (id, founding, waits) in [(2, Some([0; 16]), true), (1, Some([0; 16]), false), (2, None, false)] {
        ClusterMembership { cluster: ClusterId([id; 16]), founding, chain: Vec::new() }.save(&other).unwrap();
        assert_eq!(member.waits(&other, None, true).is_some(), waits, "{id} {founding:?}");
    }
}

#[test]
fn a_new_installation_waits_only_for_the_planned_disk_of_another_directory() {
    let member = Member { is_blank: true, ..Member::new() };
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
