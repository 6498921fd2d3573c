//! Estimates the seats that a request takes: one, or one per 100 KB that a list or a watch reads.

use crate::api::query::Query;
use crate::api::router::Route;
use crate::api::storage;
use crate::object::selector::parse_fields;
use crate::store::{KeyRange, View};

const BYTES_PER_SEAT: usize = 100_000;
/// Upstream's maximum for a list that is served from memory, as all of ours are.
const SEATS_MAX: u32 = 10;

/// Returns whether a request reads a whole collection, and may therefore need more than one seat.
pub(crate) fn reads_collection(route: &Route, query: &Query) -> bool {
    let reads = match route.verb.as_str() {
        "list" => true,
        "watch" if query.has("sendInitialEvents") => query.flag("sendInitialEvents"),
        "watch" => matches!(query.get("resourceVersion"), "" | "0"),
        _ => false,
    };
    // The pods of a node are found through an index.
    let selects_node = || {
        let fields = parse_fields(query.get("fieldSelector")).unwrap_or_default();
        fields.iter().any(|it| it.field == "spec.nodeName" && !it.negated && !it.value.is_empty())
    };
    reads && route.name.is_empty() && !selects_node()
}

/// Returns the seats for reading a collection, which is stored under `resource` and `group`.
pub(crate) fn collection_seats(
    view: &View,
    (resource, group): (&str, &str),
    namespace: &str,
    query: &Query,
) -> u32 {
    let range = KeyRange::prefix(match namespace {
        "" => storage::prefix(resource, group),
        _ => storage::namespace_prefix(resource, group, namespace),
    });
    let limit = query.get("limit").parse::<usize>().ok().filter(|limit| *limit > 0);

    let mut bytes = 0;
    for entry in view.range(&range, None).take(limit.unwrap_or(usize::MAX)) {
        bytes += entry.value.len();
        if bytes >= SEATS_MAX as usize * BYTES_PER_SEAT {
            return SEATS_MAX;
        }
    }
    bytes.div_ceil(BYTES_PER_SEAT).max(1) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::router::route;
    use crate::stdx::tasks::Tasks;
    use crate::store::{Config, Keyspace, Op, Store, Txn};

    #[test]
    fn only_lists_and_watches_with_initial_events_read_a_collection() {
        for (query, expected) in [
            ("", true),
            ("labelSelector=a", true),
            ("fieldSelector=metadata.name=a", false),
            ("fieldSelector=spec.nodeName=a", false),
            ("fieldSelector=spec.nodeName!=a", true),
            ("watch=1", true),
            ("watch=1&resourceVersion=5", false),
            ("watch=1&resourceVersion=5&sendInitialEvents=true", true),
            ("watch=1&sendInitialEvents=false", false),
        ] {
            let parsed = Query::parse(query);
            let (watch, name) = (parsed.flag("watch"), parsed.selected_name());
            let route = route(&http::Method::GET, "/api/v1/pods", watch, name.as_deref());
            assert_eq!(reads_collection(&route, &parsed), expected, "{query}");
        }
    }

    #[tokio::test]
    async fn a_list_takes_a_seat_per_100_kb_up_to_ten() {
        let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let mut txn = Txn::new(Keyspace::Kubernetes);
        for number in 0..12 {
            let namespace = if number < 3 { "small" } else { "large" };
            let key = storage::key("secrets", "", namespace, &number.to_string());
            txn = txn.then(Op::put(key, vec![b' '; 90_000]));
        }
        store.txn(txn).await.unwrap();
        let view = store.view(Keyspace::Kubernetes);
        for (namespace, query, expected) in
            [("none", "", 1), ("small", "", 3), ("", "", 10), ("", "limit=2", 2)]
        {
            let seats = collection_seats(&view, ("secrets", ""), namespace, &Query::parse(query));
            assert_eq!(seats, expected, "{namespace} {query}");
        }
        drop(store);
        tasks.shutdown().await;
    }
}
