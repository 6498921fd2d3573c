//! Turns the objects that hold rules into groups, within each namespace's limits.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};

use super::definition::{
    FileError, GroupDefinition, Origin, count_rules, decode_file, default_alerts, invalid,
    parse_groups,
};
use crate::object::Value;
use crate::observability::monitoring::compiler::{Compiler, shorten};
use crate::observability::monitoring::refusal::{RETRY_PERIOD, Refusal};
use crate::observability::monitoring::scrape::custom::PrometheusRule;
use crate::reconcile::Object;
use crate::reconcile::change::reference_to;
use crate::stdx::budget::{Charge, Exceeded, MIB, Pool, Resource, Tenant};

/// The memory for the rules of all namespaces that are not trusted, and of one of them.
const MEMORY_TOTAL: usize = 128 * MIB;
pub(super) const MEMORY_SHARE: usize = 16 * MIB;
/// After this time on one namespace, its other files wait until the other namespaces have been loaded.
const TIME_SLICE: Duration = Duration::from_millis(500);

struct Limits {
    /// The rules and empty groups of a namespace.
    rules: usize,
    files: usize,
    /// The keys, values and punctuation marks of a file.
    tokens: usize,
    file_bytes: usize,
}

const LIMITS: Limits = Limits { rules: 300, files: 1000, tokens: 60_000, file_bytes: MEMORY_SHARE };
const TRUSTED_LIMITS: Limits =
    Limits { rules: 5000, files: 5000, tokens: 300_000, file_bytes: 96 * MIB };

type Groups = Vec<Arc<GroupDefinition>>;

pub(super) struct Settings {
    pub(super) trusted_namespaces: Vec<String>,
    pub(super) disabled_alerts: Vec<String>,
    pub(super) default_interval: i64,
}

/// The outcome of one pass over all objects.
#[derive(Default)]
pub(super) struct Loaded {
    pub(super) groups: Groups,
    /// What has not been reported before.
    pub(super) problems: Vec<Problem>,
    /// When another pass is needed, even if no object changes.
    pub(super) reload_after: Option<Duration>,
}

pub(super) struct Problem {
    pub(super) object: ObjectReference,
    pub(super) message: String,
}

pub(super) struct Loader {
    settings: Settings,
    pub(super) memory: Pool,
    built_in: Option<Groups>,
    namespaces: HashMap<String, LoadedNamespace>,
}

#[derive(Default)]
struct LoadedNamespace {
    files: HashMap<String, LoadedFile>,
    /// The first object that had too many files in the last pass.
    first_excess: Option<ObjectReference>,
}

#[derive(Default)]
struct LoadedFile {
    revision: u64,
    /// The groups of the last version that had a valid structure.
    groups: Groups,
    charge: Option<Charge>,
    obstacle: Option<Obstacle>,
}

/// Why a file has no groups.
#[derive(Clone, Copy)]
enum Obstacle {
    /// The namespace has no room for this many rules.
    Rules(usize),
    Memory(Refusal),
}

/// A file in an object, which is decoded only if it has changed.
#[derive(Clone, Copy)]
enum Source<'a> {
    Rule(&'a PrometheusRule),
    Key { map: &'a ConfigMap, key: &'a str, text: &'a [u8] },
}

impl Loader {
    pub(super) fn new(settings: Settings) -> Self {
        let memory = Pool::new(Resource::Bytes("memory for rules"), MEMORY_TOTAL, MEMORY_SHARE);
        Self { settings, memory, built_in: None, namespaces: HashMap::new() }
    }

    pub(super) fn load(
        &mut self,
        rules: &[Arc<PrometheusRule>],
        config_maps: &[Arc<ConfigMap>],
    ) -> Loaded {
        let mut loaded = Loaded { groups: self.built_in(), ..Loaded::default() };

        let mut by_namespace: BTreeMap<&str, Vec<Source<'_>>> = BTreeMap::new();
        let of_rules = rules.iter().map(|rule| Source::Rule(rule));
        for source in of_rules.chain(config_maps.iter().flat_map(|map| Source::keys_of(map))) {
            let sources = by_namespace.entry(source.namespace()).or_default();
            if sources.len() <= TRUSTED_LIMITS.files {
                sources.push(source);
            }
        }

        self.namespaces.retain(|name, _| by_namespace.contains_key(name.as_str()));
        for (name, sources) in by_namespace {
            let is_trusted = self.settings.trusted_namespaces.iter().any(|trusted| trusted == name);
            let pass = NamespacePass {
                tenant: if is_trusted { Tenant::System } else { Tenant::namespace(name) },
                limits: if is_trusted { &TRUSTED_LIMITS } else { &LIMITS },
                memory: &self.memory,
                default_interval: self.settings.default_interval,
                loaded: &mut loaded,
            };
            pass.run(self.namespaces.entry(name.to_owned()).or_default(), &sources);
        }

        loaded
    }

    fn built_in(&mut self) -> Groups {
        let groups = self.built_in.get_or_insert_with(|| {
            let origin = Origin { file: "built-in".to_owned(), namespace: None, is_trusted: true };
            let file = default_alerts(&self.settings.disabled_alerts);
            let mut compiler = Compiler::new(self.memory.open(&Tenant::System));
            let interval = self.settings.default_interval;
            parse_groups(&file, &origin, interval, &mut compiler).unwrap_or_default()
        });
        groups.clone()
    }
}

/// One pass over the files of one namespace.
struct NamespacePass<'a> {
    tenant: Tenant,
    limits: &'a Limits,
    memory: &'a Pool,
    default_interval: i64,
    loaded: &'a mut Loaded,
}

impl NamespacePass<'_> {
    fn run(mut self, namespace: &mut LoadedNamespace, sources: &[Source<'_>]) {
        let (sources, excess) = sources.split_at(sources.len().min(self.limits.files));
        let first_excess = excess.first().map(|source| source.reference());
        if let Some(source) = excess.first().filter(|_| first_excess != namespace.first_excess) {
            let limit = self.limits.files;
            self.report(*source, &format!("not loaded: a namespace may have {limit} rule files"));
        }
        namespace.first_excess = first_excess;

        // Deleted files return their memory before any other is loaded.
        let names = Vec::from_iter(sources.iter().map(|source| source.name()));
        let mut previous = std::mem::take(&mut namespace.files);
        namespace.files = names.iter().filter_map(|name| previous.remove_entry(name)).collect();
        drop(previous);

        let slice_end = Instant::now() + TIME_SLICE;
        let mut rules_left = self.limits.rules;
        for (source, name) in sources.iter().zip(names) {
            let file = namespace.files.entry(name).or_default();
            if self.needs_parsing(*source, file, rules_left) {
                match Instant::now() < slice_end {
                    true => self.parse(*source, file, rules_left),
                    false => self.loaded.reload_after = Some(Duration::ZERO),
                }
            }
            self.admit(*source, file, &mut rules_left);
        }

        // A file that has become smaller may have made room for an earlier one.
        for file in namespace.files.values() {
            match file.obstacle {
                Some(Obstacle::Memory(refusal)) if refusal.has_ended(self.memory, &self.tenant) => {
                    self.loaded.reload_after = Some(Duration::ZERO);
                }
                Some(Obstacle::Memory(refusal)) if refusal.is_timed() => {
                    self.loaded.reload_after.get_or_insert(RETRY_PERIOD);
                }
                _ => {}
            }
        }
    }

    fn needs_parsing(&self, source: Source<'_>, file: &LoadedFile, rules_left: usize) -> bool {
        match file.obstacle {
            _ if file.revision != source.revision() => true,
            Some(Obstacle::Rules(count)) => count <= rules_left,
            Some(Obstacle::Memory(refusal)) => refusal.has_ended(self.memory, &self.tenant),
            None => false,
        }
    }

    /// Adds a file's groups to the result, unless earlier files have taken its room.
    fn admit(&mut self, source: Source<'_>, file: &mut LoadedFile, rules_left: &mut usize) {
        let count: usize = file.groups.iter().map(|group| group.rules.len().max(1)).sum();
        if count > *rules_left {
            file.unload(Obstacle::Rules(count));
            return self.report(source, &self.too_many_rules());
        }

        *rules_left -= count;
        self.loaded.groups.extend(file.groups.iter().cloned());
    }

    fn parse(&mut self, source: Source<'_>, file: &mut LoadedFile, rules_left: usize) {
        let is_changed = file.revision != source.revision();
        file.revision = source.revision();

        // The previous version makes room for this one, so that a large file can be edited.
        let previous_bytes = file.charge.take().map_or(0, |charge| charge.amount());
        let problem = match self.compile(source, file, rules_left) {
            Ok(()) => rule_errors(&file.groups),
            Err(FileError::Invalid(error)) => self.keep_previous(file, previous_bytes, &error),
            Err(FileError::TooManyRules(count)) => {
                file.unload(Obstacle::Rules(count));
                self.too_many_rules()
            }
            Err(FileError::TooLarge(exceeded)) => self.refuse(file, &exceeded),
        };

        if !problem.is_empty() && (is_changed || file.obstacle.is_none()) {
            self.report(source, &problem);
        }
    }

    fn compile(
        &self,
        source: Source<'_>,
        file: &mut LoadedFile,
        rules_left: usize,
    ) -> Result<(), FileError> {
        let value = source.decode(self.limits.tokens)?;
        let count = count_rules(&value);
        if count > rules_left {
            return Err(FileError::TooManyRules(count));
        }

        let origin = Origin {
            file: source.name(),
            namespace: Some(source.namespace().to_owned()),
            is_trusted: self.tenant == Tenant::System,
        };
        let charge = self.memory.open(&self.tenant).limited_to(self.limits.file_bytes);
        let mut compiler = Compiler::new(charge);

        file.groups = parse_groups(&value, &origin, self.default_interval, &mut compiler)?;
        file.charge = Some(compiler.charge);
        file.obstacle = None;
        Ok(())
    }

    fn keep_previous(&self, file: &mut LoadedFile, bytes: usize, error: &str) -> String {
        file.obstacle = None;
        file.charge = self.memory.charge(&self.tenant, bytes).ok();
        if file.charge.is_none() {
            file.groups.clear();
        }

        match file.groups.is_empty() {
            true => format!("not loaded: {error}"),
            false => format!("the previous version stays in use: {error}"),
        }
    }

    fn refuse(&self, file: &mut LoadedFile, exceeded: &Exceeded) -> String {
        file.unload(Obstacle::Memory(Refusal::new(exceeded, self.memory)));
        format!("not loaded: {exceeded}")
    }

    fn too_many_rules(&self) -> String {
        format!("not loaded: a namespace may have {} rules", self.limits.rules)
    }

    fn report(&mut self, source: Source<'_>, problem: &str) {
        let message = match source {
            Source::Rule(_) => shorten(problem),
            Source::Key { key, .. } => shorten(&format!("{key}: {problem}")),
        };
        self.loaded.problems.push(Problem { object: source.reference(), message });
    }
}

impl LoadedFile {
    fn unload(&mut self, obstacle: Obstacle) {
        *self = Self { revision: self.revision, obstacle: Some(obstacle), ..Self::default() };
    }
}

/// Describes the first rules that cannot run. An event has no room for more.
fn rule_errors(groups: &Groups) -> String {
    let errors = groups.iter().flat_map(|group| {
        group.rules.iter().filter_map(|rule| {
            let error = rule.compiled.as_ref().err()?;
            Some(format!("rule {:?} of group {:?}: {error}", rule.name, group.name))
        })
    });
    Vec::from_iter(errors.take(20)).join("; ")
}

impl<'a> Source<'a> {
    fn keys_of(map: &'a ConfigMap) -> impl Iterator<Item = Self> {
        let texts = map.data.iter().flatten().map(|(key, text)| (key, text.as_bytes()));
        // kubectl puts a file in UTF-16 into `binaryData`.
        let binaries = map.binary_data.iter().flatten().map(|(key, bytes)| (key, &bytes.0[..]));
        texts.chain(binaries).map(move |(key, text)| Self::Key { map, key, text })
    }

    fn namespace(self) -> &'a str {
        match self {
            Self::Rule(rule) => rule.namespace(),
            Self::Key { map, .. } => map.namespace(),
        }
    }

    fn name(self) -> String {
        match self {
            Self::Rule(rule) => format!("prometheusrule/{}", rule.key()),
            Self::Key { map, key, .. } => format!("configmap/{}/{key}", map.key()),
        }
    }

    fn revision(self) -> u64 {
        match self {
            Self::Rule(rule) => rule.revision(),
            Self::Key { map, .. } => map.revision(),
        }
    }

    fn reference(self) -> ObjectReference {
        match self {
            Self::Rule(rule) => reference_to(rule),
            Self::Key { map, .. } => reference_to(map),
        }
    }

    fn decode(self, tokens_max: usize) -> Result<Value, FileError> {
        match self {
            Self::Rule(rule) => rule.spec.decode(tokens_max).map_err(invalid),
            Self::Key { text, .. } => decode_file(text, tokens_max),
        }
    }
}
