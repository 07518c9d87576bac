//! Apps made of several files: overrides, `.env`, `env_file`, `extends`, `include` and profiles.

use std::collections::BTreeMap;

use rialto_protocol::compose::{self, AppFile, Inputs, Options, Problem, ReadError, Source};
use rialto_protocol::model::volume::{Content, Named};

/// An in-memory directory and environment.
#[derive(Default)]
struct Directory {
    files: BTreeMap<&'static str, &'static str>,
    variables: BTreeMap<&'static str, &'static str>,
}

impl Inputs for Directory {
    fn read(&self, from: &str, path: &str) -> Result<Source, ReadError> {
        let beside = from.rsplit_once('/').map_or("", |(directory, _)| directory);
        let name = if beside.is_empty() { path.to_string() } else { format!("{beside}/{path}") };
        let name = name.replace("/./", "/");
        let text = self.files.get(name.as_str()).ok_or(ReadError::Missing)?;
        Ok(Source { name, text: text.to_string() })
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.variables.get(name).map(ToString::to_string)
    }
}

fn load(files: &[&'static str], directory: &Directory, options: &Options) -> Result<AppFile, Vec<Problem>> {
    let sources = files.iter().map(|name| Source { name: name.to_string(), text: directory.files[name].to_string() });
    compose::load_files(sources.collect(), options, directory)
}

fn read(directory: &Directory) -> AppFile {
    load(&["c.yaml"], directory, &Options::default()).unwrap_or_else(|problems| panic!("{}", messages(&problems)))
}

fn messages(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

fn directory(files: &[(&'static str, &'static str)], variables: &[(&'static str, &'static str)]) -> Directory {
    Directory { files: files.iter().copied().collect(), variables: variables.iter().copied().collect() }
}

#[test]
fn variables_come_from_the_shell_then_from_dot_env() {
    let file = "services: {web: {image: 'web:${TAG:-1}', environment: {A: $A, B: '${B}', C: , D: }, deploy: {replicas: '${N:-2}'}}}";
    let directory = directory(&[("c.yaml", file), (".env", "TAG=2\nA=env\nD=env\n")], &[("A", "shell")]);
    let app = read(&directory);
    let web = &app.spec.services["web"];
    assert_eq!((web.image.as_str(), web.replicas), ("web:2", 2));
    let set: Vec<(&str, &str)> = web.environment.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(set, [("A", "shell"), ("B", ""), ("D", "env")]);
    let ignored: Vec<&str> = app.warnings.iter().map(|warning| warning.message.as_str()).collect();
    assert!(ignored[0].contains("variable B is not set") && ignored[1].contains("not set in the task"), "{ignored:?}");
    let strict = Options { strict: true, ..Options::default() };
    assert_eq!(load(&["c.yaml"], &directory, &strict).unwrap_err().len(), 2, "strict mode rejects warnings");
    let other = Options { env_files: vec!["none.env".into()], ..Options::default() };
    assert!(messages(&load(&["c.yaml"], &directory, &other).unwrap_err()).contains("none.env:1:1: file not found"));
}

#[test]
fn a_missing_required_variable_is_reported_with_its_position() {
    let directory = directory(&[("c.yaml", "services:\n  web:\n    image: ${TAG:?name a tag}\n    user: ${}\n")], &[]);
    let problems = load(&["c.yaml"], &directory, &Options::default()).unwrap_err();
    assert!(
        messages(&problems).starts_with("c.yaml:3:12: services.web.image: the variable TAG is required: name a tag\n"),
        "{}",
        messages(&problems)
    );
    assert_eq!((problems[1].line, problems[1].column), (4, 11));
}

#[test]
fn a_later_file_overrides_an_earlier_one() {
    let directory = directory(
        &[
            (
                "c.yaml",
                "name: shop\nservices:\n  web: {image: a, command: [x], ports: ['80:80'], environment: {A: 1, B: 1}}\n",
            ),
            (
                "over.yaml",
                "services:\n  web: {image: b, ports: !override ['81:81'], command: !reset , environment: [B=2]}\n  db: {image: host}\n",
            ),
        ],
        &[],
    );
    let app = load(&["c.yaml", "over.yaml"], &directory, &Options::default()).unwrap();
    let web = &app.spec.services["web"];
    assert_eq!((web.image.as_str(), web.command.len(), web.ports.len()), ("b", 0, 1));
    assert_eq!((web.environment["A"].as_str(), web.environment["B"].as_str()), ("1", "2"));
    assert_eq!((app.name.as_deref(), app.spec.services.len()), (Some("shop"), 2));
}

#[test]
fn an_error_names_its_file() {
    let directory = directory(
        &[("c.yaml", "services:\n  web: {image: a}\n"), ("over.yaml", "services:\n  web:\n    restart: allways\n")],
        &[],
    );
    let problems = load(&["c.yaml", "over.yaml"], &directory, &Options::default()).unwrap_err();
    assert_eq!(problems[0].place(), "over.yaml:3:14");
}

#[test]
fn env_files_are_read_in_order_and_environment_overrides_them() {
    let file = "services: {web: {image: a, env_file: [a.env, {path: sub/b.env, format: raw}, {path: none, required: false}], environment: {C: own}}}";
    let directory = directory(
        &[("c.yaml", file), ("a.env", "A=1\nB=1\nC=1\nH=$HOME$C$A$X"), ("sub/b.env", "B='2'")],
        &[("HOME", "/")],
    );
    let app = read(&directory);
    let set = &app.spec.services["web"].environment;
    let set: Vec<(&str, &str)> = set.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(set, [("A", "1"), ("B", "'2'"), ("C", "own"), ("H", "/own1")]);
    assert_eq!(messages(&app.warnings), "a.env:4:1: the variable X is not set; using an empty string");
    let missing = directory_of("services: {web: {image: a, env_file: none}}");
    assert!(messages(&load(&["c.yaml"], &missing, &Options::default()).unwrap_err()).contains("none: file not found"));
}

fn directory_of(file: &'static str) -> Directory {
    directory(&[("c.yaml", file)], &[])
}

#[test]
fn services_extend_others_of_the_same_file_and_of_other_files() {
    let directory = directory(
        &[
            (
                "c.yaml",
                "services:\n  web: {extends: base, image: web, environment: {B: own}}\n  base: {extends: {file: sub/common.yaml, service: common}, image: host}\n",
            ),
            (
                "sub/common.yaml",
                "services:\n  common: {image: x, user: '5', env_file: c.env, environment: {A: 1, B: 1}}\n",
            ),
            ("sub/c.env", "FROM=beside\n"),
        ],
        &[],
    );
    let app = read(&directory);
    let web = &app.spec.services["web"];
    assert_eq!((web.image.as_str(), web.container.user.as_deref()), ("web", Some("5")));
    assert_eq!((web.environment["A"].as_str(), web.environment["B"].as_str()), ("1", "own"));
    assert_eq!(web.environment["FROM"], "beside", "paths are taken from beside the file that names them");
    assert_eq!(app.spec.services.len(), 2);
}

#[test]
fn invalid_extends_is_reported() {
    for (file, why) in [
        ("services: {a: {extends: b, image: x}, b: {extends: a, image: x}}", "forms a cycle: a -> b -> a"),
        ("services: {a: {extends: wbe, image: x}, web: {image: x}}", "did you mean 'web'?"),
        ("services: {a: {extends: {file: none.yaml, service: b}, image: x}}", "none.yaml: file not found"),
        ("services: {a: {extends: {file: c.yaml}, image: x}}", "the name of the service to extend is required"),
    ] {
        let messages = messages(&load(&["c.yaml"], &directory_of(file), &Options::default()).unwrap_err());
        assert!(messages.contains(why), "{messages}");
    }
}

#[test]
fn included_files_are_apps_of_their_own() {
    let directory = directory(
        &[
            (
                "c.yaml",
                "include:\n  - sub/db.yaml\n  - path: [more.yaml]\n    env_file: more.env\nservices:\n  web: {image: host}\n",
            ),
            ("sub/db.yaml", "name: theirs\nservices:\n  db: {image: 'db:${TAG:-1}'}\nnetworks: {default: }\n"),
            ("sub/.env", "TAG=7\n"),
            ("more.yaml", "services:\n  more: {image: 'more:${TAG:-1}'}\n"),
            ("more.env", "TAG=8\n"),
        ],
        &[],
    );
    let app = read(&directory);
    assert_eq!((app.spec.services["db"].image.as_str(), app.spec.services["more"].image.as_str()), ("db:7", "more:8"));
    assert_eq!((app.name, app.spec.services.len()), (None, 3));
    let both = self::directory(
        &[
            ("c.yaml", "include: [d.yaml, e.yaml]\nservices: {web: {image: a}}\n"),
            ("d.yaml", "services: {db: {image: b}}\n"),
            ("e.yaml", "services: {db: {image: c}}\n"),
        ],
        &[],
    );
    assert_eq!(read(&both).spec.services["db"].image, "b", "the first definition takes precedence");
    let circle = self::directory(&[("c.yaml", "include: [c.yaml]\nservices: {web: {image: a}}\n")], &[]);
    assert!(messages(&load(&["c.yaml"], &circle, &Options::default()).unwrap_err()).contains("too deeply"));
}

#[test]
fn an_included_file_has_its_own_variables_and_can_be_overridden() {
    let directory = directory(
        &[
            (
                "c.yaml",
                "include: [sub/db.yaml, sub/db.yaml]\nservices: {db: {user: '5'}}\nnetworks: {default: {external: true, name: town}}\n",
            ),
            (
                "sub/db.yaml",
                "services: {db: {image: db, user: '6', environment: [TAG], env_file: db.env}, job: {image: job}}\nnetworks: {default: }\n",
            ),
            ("sub/.env", "TAG=7\n"),
            ("sub/db.env", "FILE=$TAG\n"),
        ],
        &[],
    );
    let app = read(&directory);
    let db = &app.spec.services["db"];
    assert_eq!((db.image.as_str(), db.container.user.as_deref()), ("db", Some("5")));
    assert_eq!((db.environment["TAG"].as_str(), db.environment["FILE"].as_str()), ("7", "7"));
    assert_eq!((app.spec.services.len(), &db.networks[..]), (2, &["town".to_string()][..]));
}

#[test]
fn variables_name_the_app_and_its_files() {
    let file = ("c.yaml", "name: own\nservices: {web: {image: a}}\n");
    let set = (".env", "COMPOSE_PROJECT_NAME=my_shop\nCOMPOSE_FILE=c.yaml:sub/d.yaml\n");
    for (directory, name, files) in [
        (directory(&[file], &[]), "own", ""),
        (directory(&[file, set], &[]), "my-shop", "c.yaml sub/d.yaml"),
        (directory(&[file, set], &[("COMPOSE_FILE", "e.yaml")]), "my-shop", "e.yaml"),
    ] {
        assert_eq!(read(&directory).name.as_deref(), Some(name));
        assert_eq!(compose::named_files(&Options::default(), &directory).join(" "), files);
    }
}

#[test]
fn services_of_profiles_run_when_these_are_active() {
    let file =
        "services: {web: {image: a}, debug: {image: a, profiles: [debug, dev]}, test: {image: a, profiles: [test]}}";
    let names = |profiles: &[&str], variables: &[(&'static str, &'static str)]| {
        let options = Options { profiles: profiles.iter().map(ToString::to_string).collect(), ..Options::default() };
        let app = load(&["c.yaml"], &directory(&[("c.yaml", file)], variables), &options).unwrap();
        app.spec.services.keys().cloned().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(names(&[], &[]), "web");
    assert_eq!(names(&["dev"], &[]), "debug web");
    assert_eq!(names(&["*"], &[]), "debug test web");
    assert_eq!(names(&[], &[("COMPOSE_PROFILES", "debug,test")]), "debug test web");
    let none = directory_of("services: {a: {image: a, profiles: [x]}}");
    assert!(
        messages(&load(&["c.yaml"], &none, &Options::default()).unwrap_err())
            .contains("hint: activate one with --profile: x")
    );
}

#[test]
fn config_and_secret_paths_are_relative_to_their_file() {
    let directory = Directory {
        files: BTreeMap::from([
            (
                "c.yaml",
                "include: [sub/i.yaml]\nservices: {web: {image: a, configs: [here, said], secrets: [word, shell]}}\nconfigs: {here: {file: a.conf}, said: {environment: SAID}}\nsecrets: {word: {file: ./word}, shell: {environment: SHELL_WORD}}\n",
            ),
            (
                "sub/i.yaml",
                "services: {db: {image: b, configs: [there], secrets: [inner, root]}}\nconfigs: {there: {file: b.conf}}\nsecrets: {inner: {file: inner}, root: {file: /etc/word}}\n",
            ),
            ("a.conf", "$A stays"),
            ("sub/b.conf", "b"),
            (".env", "SAID=yes\n"),
        ]),
        variables: BTreeMap::from([("SHELL_WORD", "secret")]),
    };
    let app = read(&directory);
    let text = |service: &str| -> Vec<Content> {
        let files = &app.spec.services[service].container.mounts.files;
        files.iter().map(|file| file.content.clone()).filter(|content| matches!(content, Content::Text(_))).collect()
    };
    assert_eq!(text("web"), [Content::Text("$A stays".into()), Content::Text("yes".into())]);
    assert_eq!(text("db"), [Content::Text("b".into())]);
    let own = |name: &str, content: Content| (Named::Own(name.into()), content);
    let wanted = BTreeMap::from([
        own("word", Content::File("./word".into())),
        own("shell", Content::Text("secret".into())),
        own("inner", Content::File("sub/inner".into())),
        own("root", Content::File("/etc/word".into())),
    ]);
    assert_eq!(app.secrets, wanted);
    let missing = Directory {
        files: BTreeMap::from([("c.yaml", directory.files["c.yaml"]), ("sub/i.yaml", directory.files["sub/i.yaml"])]),
        ..directory
    };
    let messages = messages(&load(&["c.yaml"], &missing, &Options::default()).unwrap_err());
    assert!(messages.contains("configs.here.file: a.conf: file not found"), "{messages}");
    assert!(messages.contains("configs.said.environment: the variable SAID is not set"), "{messages}");
}

#[test]
fn a_null_clears_a_value_without_a_warning_and_comments_change_nothing() {
    let directory = directory(
        &[
            ("c.yaml", "services: {web: {image: a, command: x, environment: {A: 1, B: 1, C: 1}}}"),
            ("none.yaml", "# Put local changes here.\n"),
            ("over.yaml", "services: {web: {command: , environment: [A, B]}}"),
        ],
        &[("B", "shell")],
    );
    let strict = Options { strict: true, ..Options::default() };
    let web = &load(&["c.yaml", "none.yaml", "over.yaml"], &directory, &strict).unwrap().spec.services["web"];
    let set: Vec<(&str, &str)> = web.environment.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!((web.command.len(), set), (0, vec![("B", "shell"), ("C", "1")]));
}

#[test]
fn hundreds_of_files_may_be_included_and_extended() {
    let mut directory = directory(&[("base.yaml", "services: {base: {image: a}}")], &[]);
    let mut main = String::from("services: {copy: {extends: s0}}\ninclude:\n");
    for n in 0..300 {
        main += &format!("- {n}.yaml\n");
        let service = format!("s{n}: {{extends: {{file: base.yaml, service: base}}, networks: [n{n}]}}");
        let part = format!("services: {{{service}}}\nnetworks: {{n{n}: }}");
        directory.files.insert(format!("{n}.yaml").leak(), part.leak());
    }
    directory.files.insert("c.yaml", main.leak());
    assert_eq!(read(&directory).spec.services.len(), 301);
}

#[test]
fn an_env_file_prefers_its_own_values_to_those_of_an_included_project() {
    let directory = directory(
        &[
            ("c.yaml", "include: [sub/db.yaml]"),
            ("sub/db.yaml", "services: {db: {image: db, environment: {A: own}, env_file: db.env}}"),
            ("sub/.env", "A=included\nB=included\n"),
            ("sub/db.env", "B=earlier\nBOTH=$A $B\n"),
        ],
        &[],
    );
    assert_eq!(read(&directory).spec.services["db"].environment["BOTH"], "own earlier");
}

#[test]
fn a_warning_in_an_env_file_elsewhere_does_not_move_local_paths() {
    let file = "services: {web: {image: a, volumes: ['./data:/data']}}";
    let directory = directory(&[("c.yaml", file), ("sub/a.env", "A=$UNSET")], &[]);
    let options = Options { env_files: vec!["sub/a.env".into()], ..Options::default() };
    let app = load(&["c.yaml"], &directory, &options).unwrap();
    assert_eq!(app.spec.services["web"].container.mounts.binds[0].host, "./data");
}
