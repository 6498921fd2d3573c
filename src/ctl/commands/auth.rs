//! `ctl auth`: `can-i` and `whoami`.
//!
//! Both use the self-subject review APIs, because only the server knows every authorizer.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::{Client, Target, WriteOptions};
use crate::ctl::output::{self, ColumnWidths, OutputFormat, notice};
use crate::ctl::session::Session;
use crate::object::{Gvr, Value, meta};
use crate::stdx::sort::StableSort;

/// Arguments of `ctl auth`.
#[derive(Args, Clone, Debug)]
pub struct Auth {
    #[command(subcommand)]
    action: AuthSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum AuthSubcommand {
    /// Check whether an action is allowed (exits with 0 for yes, 1 for no)
    CanI(CanI),
    /// Show the user and groups that you are authenticated as
    Whoami {
        /// Output format: json or yaml
        #[arg(
            long,
            short = 'o',
            value_name = "FORMAT",
            default_value = "",
            hide_default_value = true
        )]
        output: OutputFormat,
    },
}

#[derive(Args, Clone, Debug)]
struct CanI {
    /// API verb such as get or list, or * for all verbs
    #[arg(required_unless_present = "list", conflicts_with = "list")]
    verb: Option<String>,
    /// TYPE, TYPE/NAME, or a non-resource URL such as /metrics
    #[arg(required_unless_present = "list")]
    resource: Option<String>,
    /// Subresource to check, such as log or scale
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    subresource: String,
    /// Check the action in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Report the result only through the exit code
    #[arg(long, short = 'q')]
    quiet: bool,
    /// List all allowed actions
    #[arg(long)]
    list: bool,
    /// Do not print the header row
    #[arg(long, requires = "list")]
    no_headers: bool,
}

async fn create_self_subject_review(
    session: &Session,
    resource: &str,
    body: Value,
) -> anyhow::Result<Value> {
    let group = match resource {
        "selfsubjectreviews" => "authentication.k8s.io",
        _ => "authorization.k8s.io",
    };
    let target = Target::all(&Gvr::new(group, "v1", resource), "");
    Ok(session.http.create(&target, body, &WriteOptions::default()).await?)
}

impl Auth {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.action {
            AuthSubcommand::CanI(can_i) if can_i.list => can_i.list_permissions(session).await,
            AuthSubcommand::CanI(can_i) => can_i.check_access(session).await,
            AuthSubcommand::Whoami { output } => whoami(session, *output).await,
        }
    }
}

async fn whoami(session: &Session, format: OutputFormat) -> anyhow::Result<i32> {
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let response = create_self_subject_review(session, "selfsubjectreviews", body).await?;
    if !matches!(format, OutputFormat::Table | OutputFormat::Wide) {
        output::print_data(&output::object(&response, format)?)?;
        return Ok(0);
    }
    let user = &response["status"]["userInfo"];
    let list = |value: &Value| {
        let strings = value.as_array().into_iter().flatten().filter_map(Value::as_str);
        format!("[{}]", strings.collect::<Vec<_>>().join(" "))
    };
    let mut rows = vec![vec!["ATTRIBUTE".to_owned(), "VALUE".to_owned()]];
    let mut row = |name: &str, value: String| rows.push(vec![name.to_owned(), value]);
    for (name, field) in [("Username", "username"), ("UID", "uid")] {
        match meta::text(user, &[field]) {
            "" => {}
            text => row(name, text.to_owned()),
        }
    }
    if user.get("groups").is_some() {
        row("Groups", list(&user["groups"]));
    }
    for (name, values) in user.get("extra").and_then(Value::as_object).into_iter().flatten() {
        row(&format!("Extra: {name}"), list(values));
    }
    output::print(&ColumnWidths::default().lines(&rows))?;
    Ok(0)
}

impl CanI {
    async fn check_access(&self, session: &Session) -> anyhow::Result<i32> {
        let (verb, target) =
            (self.verb.as_deref().unwrap_or(""), self.resource.as_deref().unwrap_or(""));
        let spec = if target.starts_with('/') {
            anyhow::ensure!(
                self.subresource.is_empty(),
                "--subresource can not be used with NonResourceURL"
            );
            json!({"nonResourceAttributes": {"verb": verb, "path": target}})
        } else {
            let (type_name, name) = target.split_once('/').unwrap_or((target, ""));
            let kind = session.kind(type_name).await.ok();
            let gvr = match kind {
                Some(kind) => kind.gvr.clone(),
                None => {
                    if !["*", "users", "groups"].contains(&type_name) {
                        notice!("Warning: the server doesn't have a resource type '{type_name}'");
                    }
                    Gvr::new("", "", type_name)
                }
            };
            if kind.is_some_and(|kind| !kind.namespaced) && !self.all_namespaces {
                let suffix = match gvr.group.as_str() {
                    "" => String::new(),
                    group => format!(" in group '{group}'"),
                };
                notice!("Warning: resource '{}' is not namespace scoped{suffix}", gvr.resource);
            }
            let namespace = if self.all_namespaces { "" } else { session.namespace.as_str() };
            json!({"resourceAttributes": {"namespace": namespace, "verb": verb,
                "group": gvr.group, "resource": gvr.resource, "subresource": self.subresource,
                "name": name}})
        };
        let body = json!({"apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview", "spec": spec});
        let response =
            create_self_subject_review(session, "selfsubjectaccessreviews", body).await?;
        let allowed = response["status"]["allowed"] == json!(true);
        if !self.quiet {
            let reason = ["reason", "evaluationError"].map(|field| {
                match meta::text(&response, &["status", field]) {
                    "" => String::new(),
                    reason => format!(" - {reason}"),
                }
            });
            match allowed {
                true => output::print("yes\n")?,
                false => output::print(&format!("no{}\n", reason.concat()))?,
            }
        }
        Ok(if allowed { 0 } else { crate::ctl::EXIT_FAILURE })
    }

    async fn list_permissions(&self, session: &Session) -> anyhow::Result<i32> {
        anyhow::ensure!(
            !self.quiet && !self.all_namespaces && self.subresource.is_empty(),
            "list option can't be specified with neither quiet, all-namespaces nor subresource \
             options"
        );
        let body = json!({"apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectRulesReview", "spec": {"namespace": session.namespace}});
        let response = create_self_subject_review(session, "selfsubjectrulesreviews", body).await?;
        let status = &response["status"];
        if status["incomplete"] == json!(true) {
            let reason = meta::text(status, &["evaluationError"]);
            notice!("Warning: the list may be incomplete: {reason}");
        }
        let mut rows = permission_rows(status);
        if !self.no_headers {
            let header = ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"];
            rows.insert(0, header.map(str::to_owned).into());
        }
        output::print(&ColumnWidths::default().lines(&rows))?;
        Ok(0)
    }
}

fn rule_field_values<'a>(rule: &'a Value, field: &str) -> Vec<&'a str> {
    let list = rule.get(field).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).collect()
}

/// Returns one row per resource or URL, with the union of the allowed verbs. Rows are sorted by verbs
/// first, as in kubectl.
fn permission_rows(status: &Value) -> Vec<Vec<String>> {
    let list = |field: &str| status.get(field).and_then(Value::as_array).into_iter().flatten();
    let mut lines = BTreeMap::<[&str; 4], Vec<&str>>::new();
    let mut add = |key, rule| {
        let verbs = lines.entry(key).or_default();
        rule_field_values(rule, "verbs").into_iter().for_each(|verb| {
            if !verbs.contains(&verb) {
                verbs.push(verb);
            }
        });
    };
    for rule in list("resourceRules") {
        let mut names = rule_field_values(rule, "resourceNames");
        if names.is_empty() {
            names.push("");
        }
        for group in rule_field_values(rule, "apiGroups") {
            for resource in rule_field_values(rule, "resources") {
                names.iter().for_each(|name| add([group, resource, name, ""], rule));
            }
        }
    }
    for rule in list("nonResourceRules") {
        rule_field_values(rule, "nonResourceURLs")
            .into_iter()
            .for_each(|url| add(["", "", "", url], rule));
    }
    let mut lines: Vec<_> = lines.into_iter().map(|(key, verbs)| (verbs.join(" "), key)).collect();
    // Match kubectl's row order: it sorts cells formatted as `[a b]`, so the closing `]` affects the
    // comparison.
    lines.sort_stable_by_key(|(verbs, [group, resource, name, url])| {
        [verbs, *group, *resource, *name, *url].map(|part| format!("{part}]"))
    });
    let row = |(verbs, [group, resource, name, url]): (String, [&str; 4])| {
        let resource = match group {
            "" => resource.to_owned(),
            group => format!("{resource}.{group}"),
        };
        vec![resource, format!("[{url}]"), format!("[{name}]"), format!("[{verbs}]")]
    };
    lines.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_for_the_same_resource_are_merged() {
        let rule = |verbs: Value| {
            json!({"apiGroups": ["apps"], "resources": ["deployments"],
            "verbs": verbs})
        };
        let status = json!({"resourceRules": [rule(json!(["get"])), rule(json!(["list", "get"]))],
            "nonResourceRules": [{"nonResourceURLs": ["/healthz"], "verbs": ["get"]}]});
        assert_eq!(
            permission_rows(&status),
            [["deployments.apps", "[]", "[]", "[get list]"], ["", "[/healthz]", "[]", "[get]"]]
        );
    }
}
