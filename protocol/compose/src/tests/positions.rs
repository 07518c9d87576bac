//! Tests of error positions, spelling suggestions and restart defaults.

use super::*;

#[test]
fn an_invalid_dependency_is_reported_at_its_position() {
    for (text, expected) in [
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
        assert_eq!(refused(text), expected);
    }
}

#[test]
fn misspelt_values_get_a_suggestion() {
    let ends = "x-rialto: {schedule: {cron: '0 3 * * *', ";
    for (body, expected) in [
        ("deploy: {mode: replicatd}".to_string(), "did you mean replicated?"),
        ("deploy: {restart_policy: {condition: onfailure}}".to_string(), "did you mean on-failure?"),
        (format!("{ends}time_zone: Europe/berln}}}}"), "did you mean Europe/Berlin?"),
        (format!("{ends}overlap: forbidd}}}}"), "did you mean forbid?"),
        (format!("{ends}catch_up: lst}}}}"), "did you mean last?"),
    ] {
        let actual = refused(&format!("services:\n  web:\n    image: host\n    {body}\n"));
        assert!(actual.contains(expected), "{body}: {actual}");
    }
}

#[test]
fn one_error_is_reported_once() {
    for (body, expected) in [
        ("imgae: host", "compose.yaml:3:5: services.web.imgae: unknown key\n  hint: did you mean 'image'?"),
        (
            "image: ${X:?say which}",
            "compose.yaml:3:12: services.web.image: the variable X is required: say which\n  hint: set it in \
                 the shell or in a .env file next to this file",
        ),
    ] {
        assert_eq!(refused(&format!("services:\n  web:\n    {body}\n")), expected);
    }
    for (cron, why) in [
        ("61 * * * *", "'61' is not a valid minute (0 to 59)"),
        ("0 3 * * 8", "'8' is not a valid day of the week (0 to 7, or SUN to SAT)"),
        ("60 0 3 * * *", "'60' is not a valid second (0 to 59)"),
        ("0 3 * *", "expected five fields, or six with seconds first"),
    ] {
        let text = format!("services:\n  web:\n    image: host\n    x-rialto:\n      schedule: \"{cron}\"\n");
        let problems = parse(&text, "compose.yaml").expect_err(cron);
        assert_eq!(problems.len(), 1, "{cron}: {}", messages(&problems));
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
fn an_explicit_restart_policy_is_kept() {
    for (body, restart) in [
        ("x-rialto: {count: 8}", Restart::No),
        ("x-rialto: {schedule: '@daily'}", Restart::No),
        ("restart: on-failure\nx-rialto: {retries: 2}", Restart::OnFailure),
        ("restart: always\nx-rialto: {count: 8}", Restart::Always),
    ] {
        assert_eq!(service(body).restart, restart, "{body}");
    }
    for policy in ["restart: always", "restart: unless-stopped", "deploy: {restart_policy: {condition: any}}"] {
        for ends in ["retries: 2", "deadline: 10m", "parallelism: 4", "schedule: '@daily'"] {
            let text = format!("services:\n  web:\n    image: host\n    {policy}\n    x-rialto: {{{ends}}}\n");
            let messages = refused(&text);
            assert!(messages.contains("restart: no or on-failure"), "{text}{messages}");
        }
    }
}

#[test]
fn a_service_that_must_complete_runs_to_completion() {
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
        let messages = refused(&app(job));
        assert!(
            messages.starts_with("compose.yaml:5:3: services.job.restart: web waits for this service to complete"),
            "{messages}"
        );
        assert!(messages.contains("hint: set restart: no"), "{messages}");
    }
}
