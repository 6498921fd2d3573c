//! What masters ask of nodes, as JSON. Releases must keep understanding each other's messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use serde::{Deserialize, Serialize};

use crate::interfaces::fan_out::NodeCall;
use crate::interfaces::service::{Caller, Namespaces, Permission};
use crate::object::status::{Result, Status};
use crate::observability::logging::NODE_SERVICE;
use crate::observability::logging::entry::{Entry, Fields, source, unix_nanos};
use crate::observability::logging::query::Query;
use crate::reconcile::informer::{CacheSync, Informers};
use crate::stdx::budget::Tenant;

pub(super) const PATH: &str = "/v1";
/// How long a node scans before it returns what it has found.
pub(super) const SCAN_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a request waits on a node: for its turn, or for new entries.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum size of the responses of all nodes together.
const RESPONSES_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The logs that a user may read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Access {
    pub containers: Namespaces,
    pub events: Namespaces,
    pub clusterd: bool,
    /// When each of the named namespaces was created, in Unix nanoseconds.
    pub created: BTreeMap<String, i64>,
}

impl Access {
    /// Fails if the caller may read no logs at all.
    pub(super) async fn of(caller: &Caller, informers: &Informers) -> Result<Self> {
        let containers = caller.namespaces(Permission::GET_POD_LOGS);
        let events = caller.namespaces(Permission::LIST_EVENTS);
        let clusterd = caller.namespaces(Permission::GET_NODE_LOGS).is_all();
        if containers.is_empty() && events.is_empty() && !clusterd {
            return Err(Permission::GET_POD_LOGS.forbidden(&caller.user));
        }

        let mut created = BTreeMap::new();
        for permitted in [&containers, &events] {
            let Namespaces::Only(names) = permitted else { continue };
            let cache = informers.of::<Namespace>();
            let is_synced = tokio::time::timeout(WAIT_MAX, cache.synced()).await;
            is_synced.map_err(|_| Status::unavailable("the namespaces are not loaded yet"))?;
            created.extend(names.iter().filter_map(|name| {
                let time = cache.get("", name)?.metadata.creation_timestamp.as_ref()?.0;
                Some((name.clone(), unix_nanos(time)))
            }));
        }
        Ok(Self { containers, events, clusterd, created })
    }

    /// Returns the time from which the user may read a stream that [`Self::query`] matches. A permission in
    /// a namespace does not cover a deleted namespace of the same name.
    pub(super) fn first_time(&self, fields: &Fields) -> i64 {
        let is_unlimited = match fields.get("source") {
            Some(source::CONTAINER) => self.containers.is_all(),
            Some(source::EVENT) => self.events.is_all(),
            _ => true,
        };
        let created = || fields.get("namespace").and_then(|name| self.created.get(name).copied());
        if is_unlimited { i64::MIN } else { created().unwrap_or(i64::MAX) }
    }

    /// Returns the query for everything that the user may read.
    pub(super) fn query(&self) -> Query {
        if self.containers.is_all() && self.events.is_all() && self.clusterd {
            return Query::everything();
        }

        let in_namespaces = |source: &str, namespaces: &Namespaces| {
            Query::field_is("source", source).and(match namespaces {
                Namespaces::All => Query::everything(),
                Namespaces::Only(names) => Query::field_in("namespace", names.clone()),
            })
        };
        let own = BTreeSet::from_iter(self.clusterd.then(|| source::CLUSTERD.to_owned()));
        in_namespaces(source::CONTAINER, &self.containers)
            .or(in_namespaces(source::EVENT, &self.events))
            .or(Query::field_in("source", own))
    }
}

/// The entries that a request is about.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Selection {
    pub query: String,
    pub access: Access,
    /// Unix nanoseconds. `end` is exclusive.
    pub start: i64,
    pub end: i64,
    /// Whose turns the nodes use. It is absent for administrators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payer: Option<String>,
}

impl Selection {
    pub(super) fn tenant(&self) -> Tenant {
        self.payer.as_deref().map_or(Tenant::System, Tenant::user)
    }
}

/// The place of an entry in the order of all nodes' entries. The sequence numbers of two nodes are far
/// apart, because they start at the time in microseconds at which each store was created.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub time: i64,
    pub sequence: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Operation {
    Search {
        is_forward: bool,
        after: Option<Cursor>,
        entries_max: usize,
        bytes_max: usize,
    },
    Histogram {
        origin: i64,
        step: i64,
        buckets: usize,
    },
    Values {
        field: String,
        count_max: usize,
    },
    Context {
        sequence: u64,
        before: usize,
        after: usize,
    },
    /// Waits for matches from a sequence number on, or from now.
    Follow {
        sequence: Option<u64>,
        bytes_max: usize,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Read(Selection, Operation),
    EventRevision,
}

impl Request {
    pub(super) fn to_call(&self) -> Result<NodeCall> {
        let timeout = match self {
            Self::Read(..) => SCAN_TIME_MAX + 2 * WAIT_MAX,
            Self::EventRevision => WAIT_MAX,
        };

        let body = serde_json::to_vec(self).map_err(Status::internal)?.into();
        Ok(NodeCall {
            service: NODE_SERVICE,
            path: PATH,
            body,
            timeout,
            bytes_max: RESPONSES_BYTES_MAX,
        })
    }
}

/// A node's response. Each operation fills only its own members.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    pub entries: Vec<Entry>,
    pub has_more: bool,
    /// Where following continues.
    pub next_sequence: u64,
    pub counts: Vec<u64>,
    pub errors: Vec<u64>,
    pub values: BTreeSet<String>,
    pub event_revision: u64,
    /// Why the result is incomplete.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_in_a_namespace_starts_with_its_creation() {
        let access = Access {
            containers: Namespaces::Only(["shop".into(), "gone".into()].into()),
            events: Namespaces::All,
            clusterd: false,
            created: [("shop".into(), 7)].into(),
        };
        for (source, namespace, expected) in [
            (source::CONTAINER, "shop", 7),
            (source::CONTAINER, "gone", i64::MAX),
            (source::EVENT, "shop", i64::MIN),
        ] {
            let fields = Fields::new([("source", source), ("namespace", namespace)]);
            assert_eq!(access.first_time(&fields), expected);
        }
    }

    #[test]
    fn a_selection_may_lack_its_payer() {
        let mut selection = serde_json::json!({"query": "", "start": 0, "end": 1,
            "access": {"containers": "All", "events": "All", "clusterd": true, "created": {}}});
        assert_eq!(Selection::deserialize(&selection).unwrap().tenant(), Tenant::System);

        selection["payer"] = "pat".into();
        assert_eq!(Selection::deserialize(&selection).unwrap().tenant(), Tenant::user("pat"));
    }
}
