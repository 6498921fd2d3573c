//! Compiles FlowSchemas and PriorityLevelConfigurations into the form that requests are matched against.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;

use super::defaults;
use super::level::{self, Level};
use super::metrics::SchemaStats;
use super::rules::Rule;
use crate::api::router::Route;
use crate::client::User;
use crate::object::{Value, meta};
use crate::stdx::clock::SharedClock;

const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// A FlowSchema whose priority level exists.
pub(crate) struct Schema {
    pub(super) name: String,
    pub(super) level: Arc<Level>,
    pub(super) stats: Arc<SchemaStats>,
    precedence: i64,
    distinguisher: Option<Distinguisher>,
    rules: Vec<Rule>,
    uid: HeaderValue,
    level_uid: HeaderValue,
}

enum Distinguisher {
    ByUser,
    ByNamespace,
}

impl Schema {
    /// Returns what tells the flow of a request from the other flows of this schema.
    pub(super) fn distinguisher<'a>(&self, user: &'a User, route: &'a Route) -> &'a str {
        match self.distinguisher {
            Some(Distinguisher::ByUser) => &user.name,
            Some(Distinguisher::ByNamespace) => &route.namespace,
            None => "",
        }
    }

    /// Tells the client how its request was classified. As upstream, names are not revealed.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        headers.insert(SCHEMA_UID, self.uid.clone());
        headers.insert(LEVEL_UID, self.level_uid.clone());
    }
}

pub(super) struct Config {
    /// In matching order.
    pub schemas: Vec<Arc<Schema>>,
    /// Sorted by name, including deleted levels that had requests.
    pub levels: Vec<Arc<Level>>,
    catch_all: Arc<Schema>,
}

/// Appends the mandatory objects that are missing from `objects`.
fn with_mandatory<'a>(objects: &'a [Value], mandatory: &'a [Value]) -> Vec<&'a Value> {
    let is_missing =
        |wanted: &&Value| objects.iter().all(|it| meta::name(it) != meta::name(wanted));
    objects.iter().chain(mandatory.iter().filter(is_missing)).collect()
}

impl Config {
    /// Compiles the objects. Levels and counters are taken over from `old` by name.
    pub(super) fn compile(
        levels: &[Value],
        schemas: &[Value],
        old: Option<&Self>,
        clock: &SharedClock,
    ) -> Self {
        let old_levels = old.map_or(&[][..], |it| &it.levels);
        let old_schemas = old.map_or(&[][..], |it| &it.schemas);
        let mandatory_levels = defaults::mandatory_levels();
        let mandatory_schemas = defaults::mandatory_schemas();

        let objects = with_mandatory(levels, &mandatory_levels);
        let all_shares: f64 = objects.iter().map(|object| level::shares(object)).sum();
        let mut levels = Vec::new();
        for object in &objects {
            let name = meta::name(object);
            let level =
                old_levels.iter().find(|it| it.name == name).cloned().unwrap_or_else(|| {
                    Arc::new(Level {
                        name: name.to_owned(),
                        clock: clock.clone(),
                        state: Mutex::default(),
                    })
                });
            level.state.lock().configure(object, all_shares);
            levels.push(level);
        }

        let compile = |object: &Value| {
            let wanted = meta::text(object, &["spec", "priorityLevelConfiguration", "name"]);
            let position = levels.iter().position(|level| level.name == wanted)?;
            Some(compile_schema(object, &levels[position], objects[position], old_schemas))
        };
        let mut schemas: Vec<_> =
            with_mandatory(schemas, &mandatory_schemas).into_iter().filter_map(compile).collect();
        // An older release has accepted any spec for `catch-all`, even one without a level.
        if schemas.iter().all(|schema| schema.name != defaults::CATCH_ALL) {
            schemas.extend(compile(&mandatory_schemas[1]));
        }

        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        let catch_all = schemas.iter().position(|schema| schema.name == defaults::CATCH_ALL);
        let catch_all = schemas[catch_all.unwrap_or(0)].clone();

        // A deleted level stays until its requests have finished.
        for old in old_levels {
            let mut state = old.state.lock();
            if levels.iter().all(|it| it.name != old.name) && !state.queue_set.requests.is_empty() {
                state.is_quiescing = true;
                levels.push(old.clone());
            }
        }
        levels.sort_by(|a, b| a.name.cmp(&b.name));

        Self { schemas, levels, catch_all }
    }

    /// Returns the first schema that matches a request.
    pub(super) fn classify(&self, user: &User, route: &Route, path: &str) -> &Arc<Schema> {
        let matches =
            |it: &&Arc<Schema>| it.rules.iter().any(|rule| rule.matches(user, route, path));
        self.schemas.iter().find(matches).unwrap_or(&self.catch_all)
    }
}

fn compile_schema(
    object: &Value,
    level: &Arc<Level>,
    level_object: &Value,
    old: &[Arc<Schema>],
) -> Arc<Schema> {
    let name = meta::name(object);
    let old = old.iter().find(|it| it.name == name && it.level.name == level.name);
    let uid =
        |of: &Value| HeaderValue::from_str(meta::uid(of)).unwrap_or(HeaderValue::from_static(""));

    Arc::new(Schema {
        name: name.to_owned(),
        level: level.clone(),
        stats: old.map(|old| old.stats.clone()).unwrap_or_default(),
        precedence: object["spec"]["matchingPrecedence"].as_i64().unwrap_or(i64::MAX),
        distinguisher: match meta::text(object, &["spec", "distinguisherMethod", "type"]) {
            "ByUser" => Some(Distinguisher::ByUser),
            "ByNamespace" => Some(Distinguisher::ByNamespace),
            _ => None,
        },
        rules: Rule::parse_all(object),
        uid: uid(object),
        level_uid: uid(level_object),
    })
}
