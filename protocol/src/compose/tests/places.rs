//! Where a mistake is shown, and what is guessed to be meant.

use super::*;

#[test]
fn what_is_awaited_in_vain_is_shown_where_it_is_named() {
    for (text, said) in [
        (
            "services:\n  web:\n    image: a\n  b:\n    image: a\n    depends_on: [webb]\n",
            "compose.yaml:6:18: services.b.depends_on: b depends on webb, but there is no such service\n  hint: did you mean 'web'?",
        ),
        (
            "services:\n  b:\n    image: a\n    depends_on:\n      other: {condition: service_started}\n",
            "compose.yaml:5:7: services.b.depends_on: b depends on other, but there is no such service",
        ),
        (
            "services:\n  a:\n    image: a\n    depends_on: [b]\n  b:\n    image: a\n    depends_on:\n      - a\n",
            "compose.yaml:4:18: services.a.depends_on: dependency cycle: a → b → a",
        ),
    ] {
        assert_eq!(refused(text), said);
    }
}

#[test]
fn words_that_are_nearly_right_are_guessed() {
    let ends = "x-rialto: {schedule: {cron: '0 3 * * *', ";
    for (body, said) in [
        ("deploy: {mode: replicatd}".to_string(), "did you mean replicated?"),
        ("deploy: {restart_policy: {condition: onfailure}}".to_string(), "did you mean on-failure?"),
        (format!("{ends}time_zone: Europe/berln}}}}"), "did you mean Europe/Berlin?"),
        (format!("{ends}overlap: forbidd}}}}"), "did you mean forbid?"),
        (format!("{ends}catch_up: lst}}}}"), "did you mean last?"),
    ] {
        let said_in_fact = refused(&format!("services:\n  web:\n    image: host\n    {body}\n"));
        assert!(said_in_fact.contains(said), "{body}: {said_in_fact}");
    }
}

#[test]
fn one_mistake_is_told_once() {
    for (body, said) in [
        ("imgae: host", "compose.yaml:3:5: services.web.imgae: unknown key\n  hint: did you mean 'image'?"),
        (
            "image: ${X:?say which}",
            "compose.yaml:3:12: services.web.image: the variable X is needed: say which\n  hint: set it in the shell, or in a \
             file .env beside this one",
        ),
    ] {
        assert_eq!(refused(&format!("services:\n  web:\n    {body}\n")), said);
    }
    for (cron, why) in [
        ("61 * * * *", "'61' is not a valid minute (0 to 59)"),
        ("0 3 * * 8", "'8' is not a valid day of the week (0 to 7, or SUN to SAT)"),
        ("60 0 3 * * *", "'60' is not a valid second (0 to 59)"),
        ("0 3 * *", "expected five fields, or six with seconds first"),
    ] {
        let text = format!("services:\n  web:\n    image: host\n    x-rialto:\n      schedule: \"{cron}\"\n");
        let problems = parse(&text, "compose.yaml").expect_err(cron);
        assert_eq!(problems.len(), 1, "{cron}: {}", told(&problems));
        assert_eq!(problems[0].message, format!("invalid cron expression '{cron}': {why}"));
        assert_eq!(problems[0].key, "services.web.x-rialto.schedule");
    }
}

#[test]
fn the_bound_of_attempts_is_kept() {
    for (body, retries) in [
        ("restart: on-failure:3", Some(3)),
        ("restart: on-failure", None),
        ("deploy: {restart_policy: {condition: on-failure, max_attempts: 4}}", Some(4)),
        ("deploy: {restart_policy: {condition: on-failure, max_attempts: 0}}", None),
        ("restart: on-failure:3\ndeploy: {restart_policy: {condition: on-failure}}", None),
        ("restart: on-failure:3\nx-rialto: {retries: 5}", Some(5)),
    ] {
        assert_eq!(service(body).batch.retries, retries, "{body}");
    }
}

#[test]
fn what_a_file_says_of_restart_stands() {
    for (body, restart) in [
        ("x-rialto: {count: 8}", Restart::No),
        ("x-rialto: {schedule: '@daily'}", Restart::No),
        ("restart: on-failure\nx-rialto: {retries: 2}", Restart::OnFailure),
        ("restart: always\nx-rialto: {count: 8}", Restart::Always),
    ] {
        assert_eq!(service(body).restart, restart, "{body}");
    }
    for said in ["restart: always", "restart: unless-stopped", "deploy: {restart_policy: {condition: any}}"] {
        for ends in ["retries: 2", "deadline: 10m", "parallelism: 4", "schedule: '@daily'"] {
            let text = format!("services:\n  web:\n    image: host\n    {said}\n    x-rialto: {{{ends}}}\n");
            let told = refused(&text);
            assert!(told.contains("restart: no or on-failure"), "{text}{told}");
        }
    }
}

#[test]
fn who_is_to_succeed_runs_to_its_end() {
    let app = |job: &str| {
        format!(
            "services:\n  web:\n    image: host\n    depends_on: {{job: {{condition: service_completed_successfully}}}}\n  job:\n    image: host\n    {job}\n"
        )
    };
    for (job, restart) in [
        ("tty: false", Restart::No),
        ("restart: on-failure", Restart::OnFailure),
        ("deploy: {mode: replicated-job}", Restart::OnFailure),
    ] {
        assert_eq!(read(&app(job)).spec.services["job"].restart, restart, "{job}");
    }
    for job in ["restart: always", "restart: unless-stopped", "deploy: {restart_policy: {condition: any}}"] {
        let told = refused(&app(job));
        assert!(told.starts_with("compose.yaml:5:3: services.job.restart: web waits for it to succeed"), "{told}");
        assert!(told.contains("hint: write restart: no"), "{told}");
    }
}

#[test]
fn a_host_that_is_called_by_its_container_name_is_told_of() {
    let app = read(
        "services:\n  db: {image: a, container_name: shop-db}\n  old: {image: a, container_name: web}\n  web:\n    image: a\n    command: wait-for web\n    environment: {URL: 'postgres://me@shop-db:5432/x', LOG: /log/shop-db}\n",
    );
    let said: Vec<&Problem> = app.warnings.iter().filter(|one| one.message.contains("names no host")).collect();
    assert_eq!(said.len(), 1, "{}", told(&app.warnings));
    assert_eq!(said[0].key, "services.web.environment.URL");
    assert_eq!(said[0].message, "'shop-db' names no host: it is found as 'db'");
}
