//! Commands that remove or roll back say first what they affect, and repeating them harms nothing else.

use rialto_chaos::netns::OtlpReceiver;
use rialto_protocol::api::VolumeRow;

use crate::lab_terminal::Terminal;
use crate::{app_file, cluster_of};

#[test]
fn removals_and_rollbacks_name_what_they_affect_and_are_safe_to_repeat() {
    let Some(lab) = cluster_of(1, 2) else { return };
    let machine = lab.machine(0);
    let deploy = |volume: &str, settings: &str| {
        let text = format!(
            "services: {{db: {{image: host, command: [sleep, '999'], stop_grace_period: 0s, secrets: [key], \
             volumes: ['{volume}:/d']}}}}\nvolumes: {{{volume}: {settings}}}\nsecrets: {{key: {{external: true}}}}"
        );
        let file = app_file(&lab, "shop", &text);
        machine.done(&["deploy", "-f", file.to_str().unwrap(), "--app", "shop"]).unwrap().stderr
    };
    let run = |line: &str| machine.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let said = |line: &str| run(line).ok().unwrap().stderr;
    let secret = lab.folder().join("key");
    std::fs::write(&secret, "Authorization: x").unwrap();
    said(&format!("secret set key {}", secret.display()));
    let declines_rollback = |warning: &str| {
        let mut terminal = Terminal::begin(machine, 200, 50, &["rollback", "shop"]);
        terminal.until_shown(warning);
        terminal.until_shown("[y/N]");
        terminal.press("n\n");
        assert_eq!(terminal.code(), 1, "{warning}");
    };
    deploy("old", "");
    deploy("old", "{x-rialto: {snapshots: {keep: 1}}}");
    declines_rollback("volume shop/old gets no more scheduled snapshots");
    let notes = deploy("new", "");
    assert!(notes.contains("starts without the data that it has at /d, which stays in volume shop/old"), "{notes}");
    declines_rollback("which stays in volume shop/new");

    // The first rollback undoes the start, and the second one undoes the first.
    said("stop shop");
    said("start shop");
    declines_rollback("the rollback stops shop.db");
    let plan = said("rollback shop");
    assert!(plan.contains("1 task stops") && plan.contains("warning: the rollback stops shop.db"), "{plan}");
    let hint = plan.split('`').find_map(|part| part.strip_prefix("rialto rollback ")).unwrap();
    assert!(said("rollback shop").contains("the last change was a rollback"));
    assert!(said(&format!("rollback {hint}")).contains("which stays in volume shop/new"));
    assert!(said(&format!("rollback {hint}")).contains("already matches"));

    // A machine never selects the active volume, whether or not a service mounts it.
    said("stop shop");
    assert_eq!(run("volume rm shop/old").code, 4);
    for name in ["shop/old", "shop/new"] {
        assert_eq!(run(&format!("volume rm --force {name} --machine {}", machine.name())).code, 3);
    }
    assert_eq!(machine.json::<Vec<VolumeRow>>(&["volume", "ls"]).unwrap().len(), 2);
    said("volume rm --force shop/old");
    assert_eq!(run("volume rm --force shop/old").code, 3);

    // Settings count as users. Their server is the lab's idle machine.
    let url = OtlpReceiver::url(lab.machine(1));
    said("namespace set default --backup-to /nowhere --backup-secret key");
    said(&format!("source add shop --repo {url}/shop.git --webhook-secret key --detach"));
    said(&format!("log-receiver add logs {url} --headers-secret key"));
    let warning = said("secret rm key");
    for user in ["shop.db (stopped)", "the default backup of namespace default", "source shop", "log receiver logs"] {
        assert!(warning.contains(user), "{user}: {warning}");
    }
    assert_eq!(run("secret rm key").code, 3);
    assert!(said("rm shop").contains("source shop deploys the app again"));
    said("namespace create team");
    said(&format!("--namespace team source add blog --repo {url}/blog.git --detach"));
    assert!(run("namespace rm team").stderr.contains("these end with namespace team: source blog"));
}
