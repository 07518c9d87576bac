//! Tests of restoring a backup into a data directory.

use rialto_node_api::backup::{Key, Origin, archive};
use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::event::{Description, Request};
use rialto_protocol::ledger::record::Signature;
use rialto_protocol::model::{Executor, Resources};
use rialto_protocol::view::View;
use rialto_protocol::{Brain, Config, Effect, Event, FORGET_AFTER_MS, Now, Restored, compose};

use super::*;

const PASSPHRASE: &str = "correct horse";
const TAKEN_AT: u64 = 1_780_000_000_000;
const NOW: Now = Now { ms: 1_000, wall: TAKEN_AT + 3_600_000 };
/// A backup in format 1, of `Source::with_apps(1)`. It must stay readable.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-format-1.bin");
/// The archive of a scheduled backup in format 1, as `restic dump` returned it. It must stay readable.
const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-archive-1.tar");
/// A time after that backup.
const AFTER_ARCHIVE: u64 = 1_900_000_000_000;

const SHOP: &str = "
services:
  web: {image: host, command: serve, secrets: [key], configs: [site], deploy: {replicas: 2}}
  db: {image: host, command: store, volumes: ['data:/data']}
  bill: {image: host, command: bill, x-rialto: {schedule: {cron: '@hourly', exactly_once: true}}}
volumes: {data: {}}
secrets: {key: {external: true}}
configs: {site: {content: hello}}
";

fn config(me: PeerId, membership: &ClusterMembership) -> Config {
    let (cluster, founding, chain) = (membership.cluster, membership.founding, Vec::new());
    Config { me, cluster, founding, chain, seed: 1, minority_hold_ms: None, forget_after_ms: FORGET_AFTER_MS }
}

/// A cluster of one machine that runs no tasks and whose writes are durable at once.
struct Source {
    brain: Brain,
    now: Now,
}

impl Source {
    fn with_apps(count: usize) -> Self {
        let (me, now) = (PeerId([1; 32]), Now { ms: 0, wall: TAKEN_AT });
        let (brain, effects) =
            Brain::new(config(me, &ClusterMembership::found(&me).unwrap()), Restored::default(), now);
        let mut source = Self { brain, now };
        source.commit(effects);
        source.request(|_| {
            Request::Describe(Description {
                name: "old".into(),
                addresses: Vec::new(),
                labels: [].into(),
                capacity: Resources::default(),
                allows: Vec::new(),
                version: "0.2.0".into(),
                executor: Executor::None("it runs no tasks".into()),
                network: None,
            })
        });
        let spec = compose::parse(SHOP, "compose.yaml").unwrap().spec;
        for app in (0..count).map(|number| format!("shop{number}")) {
            let (author, service) = (|| "ada".to_string(), Some("web".into()));
            source.request(|change| Request::Deploy { change, author: author(), app: app.clone(), spec: spec.clone() });
            source.request(|change| Request::Scale { change, author: author(), app, service, replicas: 3 });
        }
        source
    }

    fn request(&mut self, request: impl FnOnce(ChangeId) -> Request) {
        self.now = Now { ms: self.now.ms + 50, wall: self.now.wall + 50 };
        let request = request(ChangeId(*blake3::hash(&self.now.ms.to_le_bytes()).as_bytes().first_chunk().unwrap()));
        let effects = self.brain.handle(self.now, Event::Request { id: self.now.ms, request });
        self.commit(effects);
    }

    fn commit(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            if let Effect::Commit { commit, drafts, .. } = effect {
                let signatures = vec![Signature([0; 64]); drafts.len()];
                let effects = self.brain.handle(self.now, Event::Committed { commit, signatures });
                self.commit(effects);
            }
        }
    }

    fn backup(&self) -> Backup {
        let mut locks = rialto_locks::Store::default();
        let put = rialto_locks::kv::Put { key: b"setting".to_vec(), value: b"on".to_vec(), ..Default::default() };
        locks.apply(&rialto_locks::Op::Put(put)).unwrap();
        let secret = |name: &str, value: &str| PlainSecret { name: name.into(), set_at: 7, value: value.into() };
        Backup {
            origin: Origin { taken_at: TAKEN_AT, version: "0.2.0".into(), ..Origin::default() },
            ledger: self.brain.view(self.now).backup(),
            secrets: vec![secret("@registry/r.example", r#"{"user":"u","password":"p"}"#), secret("key", "hush")],
            locks: locks.backup(),
            files: Default::default(),
        }
    }
}

/// A data directory and a backup file next to it.
struct Site {
    data_dir: DataDir,
    file: PathBuf,
    _parent: tempfile::TempDir,
}

impl Site {
    fn new(backup: &[u8]) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let file = parent.path().join("backup");
        fs::write(&file, backup).unwrap();
        Self { data_dir: DataDir::take(&parent.path().join("data")).unwrap(), file, _parent: parent }
    }

    fn small() -> Self {
        Self::new(&sealed(&Source::with_apps(1).backup()))
    }

    fn restore_with(&self, passphrase: &str, wall: u64) -> Result<(), RestoreError> {
        restore_at(Some(&self.file), &self.data_dir, Some(passphrase.into()), || wall)
    }

    fn restore(&self) -> Result<(), RestoreError> {
        self.restore_with(PASSPHRASE, NOW.wall)
    }

    fn files(&self) -> Vec<OsString> {
        fs::read_dir(self.data_dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect()
    }

    fn membership(&self) -> ClusterMembership {
        ClusterMembership::load(self.data_dir.path()).unwrap().expect("a cluster")
    }

    /// Starts a brain from the data directory, and checks the signatures of its records.
    fn brain(&self) -> (Brain, Identity) {
        let identity = Identity::load_or_create(self.data_dir.path()).unwrap();
        let (_, restored) = Store::open(&self.data_dir.file(LEDGER_FILE)).unwrap();
        for stored in restored.records.iter().take(20) {
            assert!(Identity::verify(&identity.peer(), &stored.signed(), &stored.proof.signature));
        }
        (Brain::new(config(identity.peer(), &self.membership()), restored, NOW).0, identity)
    }
}

fn sealed(backup: &Backup) -> Vec<u8> {
    backup.seal(Key::weak(PASSPHRASE.as_bytes())).unwrap()
}

fn assert_same_apps(before: &View<'_>, after: &View<'_>, count: usize) {
    let specs = |view: &View<'_>| view.apps().into_iter().map(|app| (app.app, app.generation, app.spec)).collect();
    let (expected, found): (Vec<_>, Vec<_>) = (specs(before), specs(after));
    assert_eq!((found.len(), &found), (count, &expected));
    for (app, ..) in &expected {
        assert_eq!(after.typed_history(app, false), before.typed_history(app, false));
    }
}

#[test]
fn many_apps_come_back_with_their_history() {
    let apps = rialto_test_support::quick_or_full(100, 1_000);
    let source = Source::with_apps(apps);
    let site = Site::new(&sealed(&source.backup()));
    site.restore().unwrap();
    assert_same_apps(&source.brain.view(source.now), &site.brain().0.view(NOW), apps);
}

#[test]
fn the_fixture_of_format_1_is_restored() {
    let site = Site::new(&fs::read(FIXTURE).unwrap());
    site.restore().unwrap();
    let (brain, identity) = site.brain();
    let view = brain.view(NOW);
    let services = view.app("shop0").unwrap().spec.services;
    assert_eq!((services.len(), services["web"].replicas), (3, 3));
    let history = view.history("shop0", false).unwrap().revisions;
    let rows: Vec<_> = history.iter().map(|row| (&*row.author, &*row.machine, &*row.summary)).collect();
    assert_eq!(rows, [("ada", "old", "deploy"), ("ada", "old", "scale web to 3")]);
    let (secret, key) = view.secret("key").unwrap();
    let key = SecretKey::open(&key.unwrap(), &identity).unwrap();
    assert_eq!((key.unseal("key", &secret.sealed.unwrap()).unwrap(), secret.at), (b"hush".to_vec(), 7));
    assert_eq!(view.logins()[0].registry, "r.example");
    assert_eq!(view.awaited_volume("shop0/data").unwrap().services, ["shop0/db"]);

    let bytes = fs::read(FIXTURE).unwrap();
    let (backup, _) = Backup::open(&Envelope::parse(&bytes).unwrap(), PASSPHRASE.as_bytes()).unwrap();
    assert_eq!(backup.locks.keys()[0].value, b"on");
}

fn image_names(site: &Site) -> Vec<String> {
    Images::open(site.data_dir.path()).unwrap().list().into_iter().map(|image| image.name).collect()
}

#[test]
fn the_fixture_of_archive_format_1_is_restored() {
    let site = Site::new(&fs::read(ARCHIVE).unwrap());
    site.restore_with(PASSPHRASE, AFTER_ARCHIVE).unwrap();
    let names = image_names(&site);
    assert!(names.len() == 2 && Images::open(site.data_dir.path()).unwrap().is_import("tiny"), "{names:?}");
    let (brain, _) = site.brain();
    let view = brain.view(NOW);
    assert_eq!(view.cluster_backup().unwrap().policy.unwrap().schedule, "@daily");
    assert!(view.awaited_reason("book/data").unwrap().contains("/backups/default/book/data"));
}

#[test]
fn an_archive_that_is_cut_off_or_too_large_writes_nothing() {
    let intact = fs::read(ARCHIVE).unwrap();
    let site = Site::new(&intact[..intact.len() - 1_536]);
    let refusal = || {
        let refusal = site.restore_with(PASSPHRASE, AFTER_ARCHIVE).unwrap_err().to_string();
        assert_eq!(site.files(), ["lock"]);
        refusal
    };
    assert!(refusal().contains("truncated"));
    let state = super::Source::of_file(&site.file).unwrap().file;
    let bytes = state.len() as u64;
    let huge =
        [archive::head(Vec::new(), 1 << 60, bytes).unwrap(), state, archive::padding(bytes), archive::END.into()];
    fs::write(&site.file, huge.concat()).unwrap();
    assert!(refusal().contains("but the disk has"));
}

#[test]
fn a_damaged_image_is_left_out() {
    let mut damaged = fs::read(ARCHIVE).unwrap();
    let at = damaged.windows(6).position(|part| part == b"layers").unwrap();
    damaged[at] ^= 1;
    let site = Site::new(&damaged);
    site.restore_with(PASSPHRASE, AFTER_ARCHIVE).unwrap();
    assert_eq!(image_names(&site).len(), 1);
}

#[test]
fn a_refused_restore_writes_nothing() {
    let site = Site::small();
    let refusal = |result: Result<(), RestoreError>| {
        assert_eq!(site.files(), ["lock"]);
        result.unwrap_err().to_string()
    };
    assert!(refusal(site.restore_with("wrong", NOW.wall)).contains("the passphrase is wrong"));
    assert!(refusal(site.restore_with(PASSPHRASE, TAKEN_AT - 3_600_000)).contains("set the clock"));
    let intact = fs::read(&site.file).unwrap();
    fs::write(&site.file, &intact[..intact.len() / 2]).unwrap();
    assert!(refusal(site.restore()).contains("truncated"));
    fs::write(&site.file, "services: {}").unwrap();
    assert!(refusal(site.restore()).contains("not a Rialto backup"));
    fs::remove_file(&site.file).unwrap();
    assert!(refusal(site.restore()).contains("No such file"));
}

#[test]
fn only_an_empty_directory_is_restored() {
    let site = Site::small();
    fs::create_dir_all(site.data_dir.file("volumes/lost+found")).unwrap();
    fs::write(site.data_dir.file(LEDGER_FILE), "of another cluster").unwrap();
    let refusal = site.restore().unwrap_err().to_string();
    assert!(refusal.contains("is not empty (it has \"ledger.redb\")"), "{refusal}");
    assert_eq!(fs::read(site.data_dir.file(LEDGER_FILE)).unwrap(), b"of another cluster");
    fs::remove_file(site.data_dir.file(LEDGER_FILE)).unwrap();
    site.restore().unwrap();

    // A restored directory that lost its membership file is not mistaken for an interrupted restore.
    fs::remove_file(site.data_dir.file(CLUSTER_FILE)).unwrap();
    assert!(matches!(site.restore(), Err(RestoreError::NotEmpty(..))));
}

#[test]
fn a_restart_with_the_flag_resumes_the_restored_cluster() {
    let site = Site::small();
    site.restore().unwrap();
    let membership = site.membership();
    site.restore_with("no longer needed", NOW.wall).unwrap();
    fs::write(&site.file, sealed(&Backup::default())).unwrap();
    assert!(matches!(site.restore(), Err(RestoreError::OtherBackup(_))));
    fs::remove_file(&site.file).unwrap();
    site.restore().unwrap();
    assert_eq!(site.membership(), membership);
}

#[test]
fn a_crash_at_any_step_is_recovered() {
    let steps = [CLUSTER_FILE, rialto_locks_service::FILE, LEDGER_FILE, "identity.key"];
    for missing in 0..=steps.len() {
        let site = Site::small();
        site.restore().unwrap();
        let first = site.membership();
        fs::rename(site.data_dir.file(RESTORED_FILE), site.data_dir.file(RESTORING_FILE)).unwrap();
        steps[..missing].iter().for_each(|name| fs::remove_file(site.data_dir.file(name)).unwrap());
        let without_flag = restore(None, &site.data_dir, None);
        assert_eq!(matches!(without_flag, Err(RestoreError::Interrupted(_))), missing > 0, "{without_flag:?}");
        site.restore().unwrap();
        assert_eq!(site.membership() == first, missing == 0);
        assert_eq!(site.brain().0.view(NOW).history("shop0", false).unwrap().revisions.len(), 2);
        assert!(!site.data_dir.file(RESTORING_FILE).exists());
    }
}
