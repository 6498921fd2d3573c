//! Reads the health of applications, which the server computes for `ctl` and the dashboard alike.

use serde::Deserialize;

use super::text::{self, line};
use crate::cli::ctl::session::Session;
use crate::model::finding::{Application, Health, Overview, Subject};
use crate::object::Value;

/// Returns the [`Overview`] of a namespace, or of the cluster for "", as JSON.
pub(in crate::cli::ctl) async fn request(
    session: &Session,
    namespace: &str,
) -> anyhow::Result<Value> {
    super::request(session, "status", &[("namespace", namespace), ("applications", "true")]).await
}

/// Returns a line for each application that has one of `objects`. It returns none if the server does not
/// tell, because the explanation that these lines follow does not depend on them.
pub(in crate::cli::ctl) async fn around(session: &Session, objects: &[Subject]) -> String {
    let Some(first) = objects.iter().find(|object| !object.namespace.is_empty()) else {
        return String::new();
    };
    let Ok(response) = request(session, &first.namespace).await else { return String::new() };
    let Ok(overview) = Overview::deserialize(&response) else { return String::new() };

    owners(&overview.applications, objects).map(|own| describe(&overview, own)).collect()
}

/// Returns the applications that have one of `objects`. Applications can share a route, so a route counts
/// only if nothing else does.
fn owners<'a>(
    applications: &'a [Application],
    objects: &[Subject],
) -> impl Iterator<Item = &'a Application> {
    let is_route = |object: &Subject| object.kind == "Ingress" || object.kind.ends_with("Route");
    let matches = move |application: &'a Application| {
        application.objects.iter().filter(move |own| objects.contains(own))
    };

    let are_all_routes = applications.iter().flat_map(matches).all(is_route);
    applications
        .iter()
        .filter(move |own| matches(own).any(|object| are_all_routes || !is_route(object)))
}

fn describe(overview: &Overview, application: &Application) -> String {
    let health = match application.health {
        Health::Broken => "is broken",
        Health::Degraded => "is degraded",
        Health::Stopped => "is stopped",
        Health::Starting => "is starting",
        Health::Healthy => "is healthy",
        Health::Unknown => "could not be fully checked",
    };

    let name = &application.name;
    match application.problems.first().and_then(|first| overview.report.findings.get(*first)) {
        Some(cause) => line(2, &format!("{name} {health}: {}", text::title(cause))),
        None if application.health == Health::Unknown => {
            let gaps = overview.report.not_checked.iter().map(|gap| line(4, gap));
            line(2, &format!("{name} {health}.")) + &String::from_iter(gaps)
        }
        None => line(2, &format!("{name} {health}.")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::finding::Finding;

    #[test]
    fn a_shared_route_counts_only_if_nothing_else_is_asked_about() {
        let object =
            |kind: &str, name: &str| json!({"apiVersion": "v1", "kind": kind, "name": name});
        let route = object("Ingress", "both");
        let all = ["shop", "blog"]
            .map(|name| json!({"name": name, "objects": [route, object("Service", name)]}));
        let all = Vec::<Application>::deserialize(json!(all)).unwrap();

        let names = |objects: Value| {
            let objects = Vec::<Subject>::deserialize(objects).unwrap();
            Vec::from_iter(owners(&all, &objects).map(|own| own.name.clone()))
        };
        assert_eq!(names(json!([route])), ["shop", "blog"]);
        assert_eq!(names(json!([route, object("Service", "blog")])), ["blog"]);
    }

    #[test]
    fn a_health_that_this_release_does_not_know_is_not_good() {
        let response = json!({"findings": [Finding::broken("Down", "It is down.")], "applications": [
            {"name": "shop", "health": "broken", "problems": [0]},
            {"name": "blog", "health": "dormant"},
            {"name": "wiki"},
        ]});
        let overview = Overview::deserialize(&response).unwrap();

        let lines = overview.applications.iter().map(|own| describe(&overview, own));
        assert_eq!(
            String::from_iter(lines),
            "  shop is broken: It is down.\n  blog could not be fully checked.\n  \
             wiki could not be fully checked.\n"
        );
    }

    #[test]
    fn an_unknown_health_names_what_was_not_checked() {
        let response = json!({"notChecked": ["Node b"], "applications": [{"name": "wiki"}]});
        let overview = Overview::deserialize(&response).unwrap();

        let text = describe(&overview, &overview.applications[0]);
        assert_eq!(text, "  wiki could not be fully checked.\n    Node b\n");
    }
}
