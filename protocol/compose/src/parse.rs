//! The parser's entry points, the top level of a file, and [`Reader`], which collects errors.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::expansion::Expansion;
use super::inputs::{Inputs, NoInputs, Options, Scope, Source};
use super::keys::{self, Level};
use super::mount_options::Backing;
use super::printed::MergedFile;
use super::problems::Problems;
use super::quantity::shown;
use super::secrets::ToSet;
use super::static_addresses::StaticAddresses;
use super::tree::{Entry, Node, Position, Value};
use super::{AppFile, Problem, depends, load, merged, names, networks, secrets, service, sidecar, volumes};
use crate::base::codec::encode;
use crate::model::container::OPTIONS_MAX;
use crate::model::limits::{REPLICAS_MAX, SERVICES_MAX};
use crate::model::volume::{Content, Named};
use crate::model::{AppSpec, ServiceSpec, VolumeOptions};

/// The maximum total size of all values after interpolation, in bytes.
const VALUE_BYTES_MAX: usize = 4 << 20;
/// The maximum number of parts of a key path in a message. The last one holds the shortened rest.
const PATH_PARTS_MAX: usize = 24;
/// The maximum number of nodes in all files of an app, with their aliases expanded.
const NODES_MAX: usize = 300_000;
/// A service with a longer name is not read. The name is invalid, and each path in the service would repeat it.
const READ_NAME_BYTES_MAX: usize = 255;
/// The maximum number of nodes that `extends` may copy.
const COPIES_MAX: usize = 200_000;

/// Parses a single app file without variables or other files. `file` is its name in messages.
///
/// # Errors
///
/// Returns the errors in file order, at most [`super::PROBLEMS_MAX`].
pub fn parse(text: &str, file: &str) -> Result<AppFile, Vec<Problem>> {
    let source = Source { name: file.into(), text: text.into() };
    load_files(vec![source], &Options::default(), &NoInputs)
}

/// Parses and merges the files of an app as Compose does. Later files take precedence.
///
/// # Errors
///
/// Returns the errors in file order, at most [`super::PROBLEMS_MAX`]. In strict mode, warnings count as errors.
pub fn load_files(files: Vec<Source>, options: &Options, inputs: &dyn Inputs) -> Result<AppFile, Vec<Problem>> {
    let mut reader = Reader::new(inputs, options);
    let found = load::load(&mut reader, files).and_then(|root| reader.app(root));
    conclude(reader, found)
}

/// Like [`load_files`], and also returns the files as one.
///
/// # Errors
///
/// As for [`load_files`].
pub fn load_and_merge(
    files: Vec<Source>,
    options: &Options,
    inputs: &dyn Inputs,
) -> Result<(AppFile, MergedFile), Vec<Problem>> {
    let mut reader = Reader::new(inputs, options);
    let Some(root) = load::load(&mut reader, files) else {
        return Err(conclude(reader, None).err().unwrap_or_default());
    };
    let found = reader.app(root.clone());

    let nothing = AppSpec::default();
    let file = merged::file(&mut reader, root, found.as_ref().map_or(&nothing, |app| &app.spec));
    Ok((conclude(reader, found)?, file))
}

/// Returns the app with its warnings, or else the errors.
fn conclude(mut reader: Reader, found: Option<AppFile>) -> Result<AppFile, Vec<Problem>> {
    if reader.scope.expansion.is_exceeded() {
        reader.error(reader.first, "", Expansion::message());
    }
    if reader.options.strict {
        reader.problems.append(&mut reader.warnings);
    }
    reader.warnings.append(&mut reader.notes);
    let problems = reader.problems.in_order();
    match found {
        Some(app) if problems.is_empty() => {
            Ok(AppFile { warnings: reader.warnings.in_order(), conditions: reader.conditions.in_order(), ..app })
        }
        _ => Err(problems),
    }
}

/// The app files that `COMPOSE_FILE` lists, in the shell, in the named env files or in the `.env` of the current
/// directory.
pub fn named_files(options: &Options, inputs: &dyn Inputs) -> Vec<String> {
    let mut reader = Reader::new(inputs, options);
    load::project_variables(&mut reader, "");
    let named = reader.scope.variable("COMPOSE_FILE").unwrap_or_default();
    let separator = reader.scope.variable("COMPOSE_PATH_SEPARATOR").filter(|separator| !separator.is_empty());
    named.split(separator.as_deref().unwrap_or(":")).filter(|name| !name.is_empty()).map(Into::into).collect()
}

/// A loaded file: its name, the file that its paths are relative to, and its variables.
struct File<'a> {
    name: String,
    base: String,
    scope: Scope<'a>,
}

/// The parser's state, including the errors and warnings found so far.
pub struct Reader<'a> {
    files: Vec<File<'a>>,
    problems: Problems,
    warnings: Problems,
    notes: Problems,
    conditions: Problems,
    /// Whether the expansion limit was reported. Later problems only follow from it.
    has_overflowed: bool,
    options: &'a Options,
    /// A position in the first app file. An env file may have been registered before it.
    pub first: Position,
    /// The variables visible to the files that are being read.
    pub scope: Scope<'a>,
    /// The remaining byte budget for values.
    pub budget: usize,
    /// The remaining node budget for files.
    pub nodes: usize,
    /// The remaining node budget for `extends`.
    pub copies: usize,
    /// The amount of text that was parsed again to repair its syntax, in bytes.
    pub reparsed: usize,
    /// The declared networks.
    pub networks: BTreeMap<String, networks::Network>,
    /// The declared volumes, configs and secrets.
    pub volumes: Rc<BTreeMap<String, Named>>,
    pub configs: Rc<BTreeMap<String, Content>>,
    pub secrets: Rc<BTreeMap<String, Content>>,
    /// The volumes that `driver_opts` turns into something else.
    pub backings: BTreeMap<String, Backing>,
    /// The disk space that volumes reserve, in bytes.
    pub volume_sizes: BTreeMap<Named, u64>,
    /// The options of the volumes that have any.
    pub volume_options: BTreeMap<Named, VolumeOptions>,
    /// The volumes that have `x-rialto`, each with its key in the file and the position of those settings.
    pub configured_volumes: BTreeMap<Named, (String, Position)>,
    /// Whether a service was left out, because it is in no active profile.
    pub has_inactive_services: bool,
    /// The secrets that the client must set.
    pub to_set: ToSet,
    /// The images that the client builds, by `services.NAME`.
    pub builds: BTreeMap<String, super::build::Build>,
    /// The paths `services.NAME.depends_on.OTHER` that have `required: false`.
    pub optional: BTreeSet<String>,
    /// The position of each `services.NAME.depends_on.OTHER`.
    pub awaited: BTreeMap<String, Position>,
    /// The position of each `services.NAME` that sets a restart policy.
    pub restarted: BTreeMap<String, Position>,
}

impl<'a> Reader<'a> {
    pub fn new(inputs: &'a dyn Inputs, options: &'a Options) -> Self {
        Self {
            files: Vec::new(),
            problems: Problems::default(),
            warnings: Problems::default(),
            notes: Problems::default(),
            conditions: Problems::default(),
            has_overflowed: false,
            options,
            first: Position { file: 0, line: 1, column: 1 },
            scope: Scope::new(inputs),
            budget: VALUE_BYTES_MAX,
            nodes: NODES_MAX,
            copies: COPIES_MAX,
            reparsed: 0,
            networks: BTreeMap::new(),
            volumes: Rc::default(),
            configs: Rc::default(),
            secrets: Rc::default(),
            backings: BTreeMap::new(),
            volume_sizes: BTreeMap::new(),
            volume_options: BTreeMap::new(),
            configured_volumes: BTreeMap::new(),
            has_inactive_services: false,
            to_set: ToSet::new(),
            builds: BTreeMap::new(),
            optional: BTreeSet::new(),
            awaited: BTreeMap::new(),
            restarted: BTreeMap::new(),
        }
    }

    /// Records an error.
    pub fn error(&mut self, at: Position, key: &str, message: impl Into<String>) {
        self.error_with_hint(at, key, message, None);
    }

    /// Records an error with an optional hint.
    pub fn error_with_hint(&mut self, at: Position, key: &str, message: impl Into<String>, hint: Option<String>) {
        if !self.overflows(at, key) {
            let problem = self.problem(at, key, message.into(), hint);
            self.problems.add(at, problem);
        }
    }

    /// Records a warning.
    pub fn warn(&mut self, at: Position, key: &str, message: impl Into<String>) {
        if !self.overflows(at, key) {
            let problem = self.problem(at, key, message.into(), None);
            self.warnings.add(at, problem);
        }
    }

    /// Records a warning that strict mode accepts.
    pub fn note(&mut self, at: Position, key: &str, message: impl Into<String>) {
        let problem = self.problem(at, key, message.into(), None);
        self.notes.add(at, problem);
    }

    /// Records a permission that a machine must grant.
    pub fn depends(&mut self, at: Position, key: &str, message: impl Into<String>) {
        let problem = self.problem(at, key, message.into(), None);
        self.conditions.add(at, problem);
    }

    /// Returns whether the expansion limit is exceeded. The first problem after that gives the error its position.
    fn overflows(&mut self, at: Position, key: &str) -> bool {
        if self.scope.expansion.is_exceeded() && !std::mem::replace(&mut self.has_overflowed, true) {
            let problem = self.problem(at, key, Expansion::message(), None);
            self.problems.add(at, problem);
        }
        self.has_overflowed
    }

    fn problem(&self, at: Position, key: &str, message: String, hint: Option<String>) -> Problem {
        let file = self.files.get(usize::from(at.file)).map(|file| file.name.clone()).unwrap_or_default();
        Problem { file, line: at.line, column: at.column, key: shown_path(key), message, hint }
    }

    /// Registers a file and returns its index. Its paths are relative to the file `base`.
    pub fn add_file(&mut self, name: String, base: String) -> u16 {
        self.files.push(File { name, base, scope: self.scope.clone() });
        u16::try_from(self.files.len() - 1).unwrap_or(u16::MAX)
    }

    pub fn files(&self) -> usize {
        self.files.len()
    }

    /// The file that paths at this position are relative to.
    pub fn base(&self, at: Position) -> &str {
        self.files.get(usize::from(at.file)).map_or("", |file| file.base.as_str())
    }

    /// Reads a file that is referenced at a position. Records an error if that fails.
    pub fn read_relative(&mut self, at: Position, path: &str, key: &str) -> Option<Source> {
        match self.scope.read(self.base(at), path) {
            Ok(source) => Some(source),
            Err(error) => {
                self.error(at, key, format!("{}: {}", shown(path), load::describe_read_error(&error)));
                None
            }
        }
    }

    /// The variables visible at a position.
    pub fn scope_of(&self, at: Position) -> &Scope<'a> {
        self.files.get(usize::from(at.file)).map_or(&self.scope, |file| &file.scope)
    }

    /// Whether two positions are the same, in a file that may have been loaded twice.
    pub fn is_same(&self, one: Position, other: Position) -> bool {
        let name = |at: Position| self.files.get(usize::from(at.file)).map(|file| &file.name);
        (name(one), one.line, one.column) == (name(other), other.line, other.column)
    }

    pub fn env_files(&self) -> Vec<String> {
        self.options.env_files.clone()
    }

    /// The active profiles. If none is named, the profile with the empty name is active, as in Compose.
    pub fn profiles(&self) -> Vec<String> {
        if !self.options.profiles.is_empty() {
            return self.options.profiles.clone();
        }
        let named = self.scope.variable("COMPOSE_PROFILES").unwrap_or_default();
        let distinct: BTreeSet<&str> = named.split(',').map(str::trim).collect();
        distinct.into_iter().map(Into::into).collect()
    }

    fn app(&mut self, root: Node) -> Option<AppFile> {
        let place = root.place;
        let mut top = self.level(root, "", &keys::TOP)?;
        let own = top.remove("name").map(|entry| entry.value);
        let name = self.project_name(place).or(own).and_then(|name| names::app(self, &name));
        if let Some(entry) = top.remove("networks") {
            self.networks = networks::top(self, entry.value);
        }
        if let Some(entry) = top.remove("configs") {
            self.configs = secrets::top(self, entry.value, secrets::Kind::Config).into();
        }
        if let Some(entry) = top.remove("secrets") {
            self.secrets = secrets::top(self, entry.value, secrets::Kind::Secret).into();
        }
        // The backup of a volume can name a secret.
        if let Some(entry) = top.remove("volumes") {
            self.volumes = volumes::top(self, entry.value).into();
        }
        let services = match top.remove("services") {
            Some(node) => self.services(node.value),
            None => {
                self.error_with_hint(
                    place,
                    "services",
                    "the file defines no services",
                    Some("add a services: key".into()),
                );
                BTreeMap::new()
            }
        };
        let mut spec = AppSpec { services, single_run: false };
        if self.problems.is_empty() {
            super::local_volumes::hold(self, &mut spec);
        }
        if let Some((name, message)) = spec.repeated_route().or_else(|| spec.missing_auth_service()) {
            self.error(place, &format!("services.{name}.x-rialto.routes"), message);
        }
        let secrets = secrets::needed(std::mem::take(&mut self.to_set), &spec);
        let build_of = |name: &String| Some((name.clone(), self.builds.remove(&join("services", name))?));
        let builds = spec.services.keys().filter_map(build_of).collect();
        Some(AppFile { name, spec, secrets, builds, warnings: Vec::new(), conditions: Vec::new() })
    }

    /// The value of `COMPOSE_PROJECT_NAME`, converted to a DNS label like the name of a directory.
    fn project_name(&self, place: Position) -> Option<Node> {
        let name = label_like(&self.scope.variable("COMPOSE_PROJECT_NAME")?);
        (!name.is_empty()).then_some(Node { place, value: Value::Scalar(name) })
    }

    /// Returns whether an app may have this many services. Records an error if not.
    pub fn check_service_count(&mut self, place: Position, count: usize) -> bool {
        let is_valid = (1..=SERVICES_MAX).contains(&count);
        if !is_valid {
            self.error(place, "services", format!("an app must have 1 to {SERVICES_MAX} services"));
        }
        is_valid
    }

    fn services(&mut self, node: Node) -> BTreeMap<String, ServiceSpec> {
        let place = node.place;
        let Some(mut entries) = self.map(node, "services") else { return BTreeMap::new() };
        self.check_service_count(place, entries.len());
        let renamed = names::services(self, &mut entries);
        let sidecars = sidecar::places(&entries);
        let traffic = super::traffic::places(&entries);
        let addresses = StaticAddresses::of(&entries);
        let mut services: BTreeMap<String, ServiceSpec> = BTreeMap::new();
        for Entry { key: name, at, value } in entries {
            let path = format!("services.{name}");
            let written = addresses.exist().then(|| value.clone());
            if name.len() <= READ_NAME_BYTES_MAX
                && !self.scope.expansion.is_exceeded()
                && let Some(mut service) = service::read(self, value, at, &path)
            {
                // A service holds copies of the top-level definitions that it uses.
                self.scope.expansion.charge(encode(&service).len());
                if let Some(written) = &written {
                    addresses.check(self, written, &service, &path);
                    addresses.drop_name_servers(self, written, &mut service, &path);
                }
                services.insert(name, service);
            }
        }
        depends::check(self, place, &mut services);
        sidecar::connect(self, sidecars, &mut services);
        // This step copies names between services, so they must be valid.
        if self.problems.is_empty() {
            networks::connect(&mut services);
            super::traffic::check(self, &traffic, &mut services);
        }
        renamed.add_aliases(&mut services);
        let tasks: u64 = services.values().map(|service| u64::from(service.most_replicas())).sum();
        if tasks > u64::from(REPLICAS_MAX) {
            self.error(place, "services", format!("the app has {tasks} tasks in total; the limit is {REPLICAS_MAX}"));
        }

        let mut spec = AppSpec { services, single_run: false };
        spec.forget_evident_jobs();
        spec.with_pipelines().services
    }

    /// Returns the supported entries of a mapping, and reports its ignored, rejected and unknown keys.
    pub fn level(&mut self, node: Node, path: &str, level: &Level) -> Option<BTreeMap<&'static str, Entry>> {
        let mut known = BTreeMap::new();
        for entry in self.map(node, path)? {
            if keys::admit(self, level, &entry, path)
                && let Some(key) = level.key(&entry.key)
            {
                known.insert(key.name, entry);
            }
        }
        Some(known)
    }

    /// The entries of a mapping.
    pub fn map(&mut self, node: Node, path: &str) -> Option<Vec<Entry>> {
        match node.value {
            Value::Map(entries) => Some(entries),
            other => {
                self.error(node.place, path, format!("expected a mapping, found {}", other.kind()));
                None
            }
        }
    }

    /// The items of a list with at most `most` entries.
    pub fn items(&mut self, node: Node, path: &str, most: usize) -> Vec<Node> {
        match node.value {
            Value::List(items) if items.len() <= most => items,
            Value::List(_) => {
                self.error(node.place, path, format!("at most {most} entries are allowed here"));
                Vec::new()
            }
            other => {
                self.error(node.place, path, format!("expected a list, found {}", other.kind()));
                Vec::new()
            }
        }
    }

    /// Reports duplicate scalars in a list.
    pub fn each_once(&mut self, items: &[Node], path: &str) {
        let mut seen = BTreeSet::new();
        for item in items {
            if let Some(text) = item.scalar()
                && !seen.insert(text)
            {
                self.error(item.place, path, format!("duplicate entry '{}'", shown(text)));
            }
        }
    }

    /// The strings of a list without duplicates.
    pub fn words(&mut self, node: Node, path: &str, most: usize) -> Vec<String> {
        let items = self.items(node, path, most);
        self.each_once(&items, path);
        items.iter().filter_map(|item| self.text(item, path)).collect()
    }

    /// One string, or the strings of a list.
    pub fn one_or_more(&mut self, node: Node, path: &str) -> Vec<String> {
        match &node.value {
            Value::Scalar(_) => self.text(&node, path).into_iter().collect(),
            _ => self.words(node, path, OPTIONS_MAX),
        }
    }

    /// A scalar as a string.
    pub fn text(&mut self, node: &Node, path: &str) -> Option<String> {
        let Value::Scalar(text) = &node.value else {
            self.error(node.place, path, format!("expected a single value, found {}", node.value.kind()));
            return None;
        };
        if text.contains('\0') {
            self.error(node.place, path, "a value cannot contain a NUL character");
            return None;
        }
        Some(text.clone())
    }

    /// Parses a scalar with `read`, and records its error.
    pub fn value<T>(&mut self, node: &Node, path: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        let text = self.text(node, path)?;
        match read(&text) {
            Ok(value) => Some(value),
            Err(message) => {
                self.error(node.place, path, message);
                None
            }
        }
    }
}

/// Joins a key path and a key.
pub fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_string() } else { format!("{path}.{key}") }
}

fn shown_path(path: &str) -> String {
    path.splitn(PATH_PARTS_MAX, '.').map(shown).collect::<Vec<_>>().join(".")
}

/// Converts a name to a DNS label: lower case, with hyphens for other characters. The result may be empty.
pub fn label_like(name: &str) -> String {
    let mut label = String::new();
    for c in name.chars().flat_map(char::to_lowercase) {
        match c {
            'a'..='z' | '0'..='9' => label.push(c),
            _ if label.is_empty() || label.ends_with('-') => {}
            _ => label.push('-'),
        }
        if label.len() == 63 {
            break;
        }
    }
    label.truncate(label.trim_end_matches('-').len());
    label
}
