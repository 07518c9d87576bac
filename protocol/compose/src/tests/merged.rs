//! The merged file gives the same app as the files that it was made from.

use proptest::prelude::*;

use crate::{AppFile, Inputs, NoInputs, Options, ReadError, Source, load_and_merge, load_files};

/// Files by their paths, and no variables.
struct Files<'a>(&'a [(&'a str, &'a str)]);

impl Inputs for Files<'_> {
    fn read(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        let whole = format!("{}/{path}", from.rsplit_once('/').map_or("", |(dir, _)| dir));
        let name = crate::local_paths::components(&whole).join("/");
        let (_, text) = self.0.iter().find(|(known, _)| *known == name).ok_or(ReadError::Missing)?;
        Ok(Source { name, text: text.to_string() })
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

fn source(text: &str) -> Source {
    Source { name: "compose.yaml".into(), text: text.into() }
}

/// Merges the files, and checks that the result needs none of the options. Returns the YAML and its app.
fn merged(texts: &[&str], options: &Options, inputs: &dyn Inputs) -> (String, AppFile) {
    let (app, file) = load_and_merge(texts.iter().copied().map(source).collect(), options, inputs).unwrap();
    let file = file.named("shop");
    let yaml = file.yaml();
    let again = load_files(vec![source(&yaml)], &Options::default(), inputs).expect(&yaml);
    assert_eq!((&again.spec, &again.builds), (&app.spec, &app.builds), "{yaml}");
    (yaml, again)
}

#[test]
fn overrides_variables_and_profiles_are_resolved() {
    let base = r#"
x-common: &common {image: "web:${TAG}", read_only: true}
services:
  web: {<<: *common, env_file: web.env, environment: [FROM_SHELL, UNSET, "PRICE=$$5"], ports: ["80:80"]}
  debug: {<<: *common, profiles: [debug], command: "true"}
  other: {<<: *common, profiles: [other]}
"#;
    let more = "services: {web: {ports: !reset [], deploy: {replicas: 3}, environment: {init: true}}}";
    let files = Files(&[("prod.env", "TAG=7\nFROM_SHELL=a\n"), ("web.env", "A=1.10\nUNSET=x\nB=$TAG\n")]);
    let options = Options { profiles: vec!["debug".into()], env_files: vec!["prod.env".into()], strict: false };
    let expected = r#"name: shop
services:
  web:
    image: web:7
    read_only: true
    deploy:
      replicas: 3
    environment:
      FROM_SHELL: a
      PRICE: "$$5"
      init: "true"
      A: "1.10"
      B: "7"
  debug:
    image: web:7
    read_only: true
    command: "true"
"#;
    let sorted = |text: &str| text.lines().map(String::from).collect::<std::collections::BTreeSet<_>>();
    assert_eq!(sorted(&merged(&[base, more], &options, &files).0), sorted(expected));
}

#[test]
fn the_paths_and_variables_of_another_directory_keep_their_meaning() {
    let part = r#"
services:
  api:
    build: {args: [LEVEL, UNSET], additional_contexts: [lib=../lib, base=docker-image://base]}
    label_file: labels
    environment: [LEVEL]
    volumes: ["./conf:/conf:ro", {type: bind, source: data, target: /data}, "bound:/bound:nocopy", "/srv:/srv"]
    configs: [file, variable]
    secrets: [key]
  short: {build: app, volumes_from: [api]}
volumes: {bound: {driver_opts: {type: none, o: bind, device: store}}}
configs: {file: {file: ./conf.txt}, variable: {environment: LEVEL}}
secrets: {key: {file: key.txt}}
"#;
    let files = [
        ("part/compose.yaml", part),
        ("part/.env", "LEVEL=3\n"),
        ("part/labels", "tier=back\n"),
        ("part/conf.txt", "text\n"),
    ];
    let (yaml, app) = merged(&["include: [part/compose.yaml]"], &Options::default(), &Files(&files));
    assert!(yaml.contains("file: ./part/key.txt\n"), "{yaml}");
    assert_eq!(app.builds["api"].context, "./part");
}

#[test]
fn the_source_of_a_secret_is_never_printed() {
    let text = "services: {web: {image: web, env_file: [./db.env], secrets: [file, variable]}}
secrets: {file: {file: db.env}, variable: {environment: TOKEN}}";
    let files = Files(&[("db.env", "PASSWORD=hunter2\n"), (".env", "TOKEN=hunter3\n")]);
    let (yaml, app) = merged(&[text], &Options::default(), &files);
    assert!(!yaml.contains("hunter"), "{yaml}");
    assert_eq!(app.secrets.len(), 2);
}

#[test]
fn the_plain_value_of_a_variable_from_a_secret_is_never_printed() {
    let patch = "services: {web: {x-rialto: {secret_env: {PASSWORD: key}}}}\nsecrets: {key: {environment: TOKEN}}";
    let files = Files(&[("web.env", "PASSWORD=hunter2\n"), (".env", "TOKEN=hunter2\n")]);
    for plain in ["environment: {PASSWORD: '${TOKEN}'}", "environment: ['PASSWORD=${TOKEN}']", "env_file: web.env"] {
        let text = format!("services: {{web: {{image: web, {plain}}}}}");
        let (yaml, _) = merged(&[text.as_str(), patch], &Options::default(), &files);
        assert!(!yaml.contains("hunter") && yaml.contains("PASSWORD: key"), "{yaml}");
    }
}

proptest! {
    #[test]
    fn any_text_survives(text in r#"([a-z0-9 \n\t\r$:#'"\\{}.~|-]|[^\x00]|true|null|\n\n){0,12}"#) {
        let quoted: String = text.replace('$', "$$").chars().map(|c| format!("\\U{:08x}", u32::from(c))).collect();
        let file = format!(r#"services: {{web: {{image: web, command: [a, "{quoted}"], environment: {{A: "{quoted}"}}}}}}"#);
        let (_, app) = merged(&[&file], &Options::default(), &NoInputs);
        prop_assert_eq!(&app.spec.services["web"].environment["A"], &text);
    }
}
