//! `ctl auth`: `can-i` and `whoami`.
//!
//! Both use the self-subject review APIs, because only the server knows every authorizer.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::json;

use crate::cli::ctl::errors::EXIT_FAILURE;
use crate::cli::ctl::output::{self, ColumnWidths, OutputFormat, notice};
use crate::cli::ctl::resource::discovery;
use crate::cli::ctl::session::Session;
use crate::client::{Client, Target, WriteOptions};
use crate::model::view;
use crate::object::{Gvr, Value};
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

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct UserReview {
    status: UserStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UserStatus {
    user_info: UserInfo,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct UserInfo {
    username: String,
    uid: String,
    groups: Option<Vec<String>>,
    extra: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AccessReview {
    status: AccessStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AccessStatus {
    allowed: bool,
    reason: String,
    evaluation_error: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RulesReview {
    status: RulesStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RulesStatus {
    incomplete: bool,
    evaluation_error: String,
    resource_rules: Vec<Rule>,
    non_resource_rules: Vec<Rule>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    resource_names: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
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

    let user = view::read::<UserReview>(&response).status.user_info;
    let mut rows = vec![vec!["ATTRIBUTE".to_owned(), "VALUE".to_owned()]];
    for (name, text) in [("Username", user.username), ("UID", user.uid)] {
        if !text.is_empty() {
            rows.push(vec![name.to_owned(), text]);
        }
    }
    if let Some(groups) = user.groups {
        rows.push(vec!["Groups".to_owned(), format!("[{}]", groups.join(" "))]);
    }
    for (name, values) in user.extra {
        rows.push(vec![format!("Extra: {name}"), format!("[{}]", values.join(" "))]);
    }

    output::print(&ColumnWidths::default().lines(&rows))?;
    Ok(0)
}

impl CanI {
    async fn check_access(&self, session: &Session) -> anyhow::Result<i32> {
        let verb = self.verb.as_deref().unwrap_or("");
        let target = self.resource.as_deref().unwrap_or("");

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
                None => discovery::find_only_in_roles(type_name).unwrap_or_else(|| {
                    notice!("Warning: the server doesn't have a resource type '{type_name}'");
                    Gvr::new("", "", type_name)
                }),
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
        let status = view::read::<AccessReview>(&response).status;

        if !self.quiet {
            let reasons =
                [status.reason, status.evaluation_error].into_iter().filter(|it| !it.is_empty());
            let reasons: String = reasons.map(|reason| format!(" - {reason}")).collect();
            match status.allowed {
                true => output::print("yes\n")?,
                false => output::print(&format!("no{reasons}\n"))?,
            }
        }
        Ok(if status.allowed { 0 } else { EXIT_FAILURE })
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
        let status = view::read::<RulesReview>(&response).status;
        if status.incomplete {
            notice!("Warning: the list may be incomplete: {}", status.evaluation_error);
        }

        let mut rows = permission_rows(&status);

        if !self.no_headers {
            let header = ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"];
            rows.insert(0, header.map(str::to_owned).into());
        }
        output::print(&ColumnWidths::default().lines(&rows))?;
        Ok(0)
    }
}

fn add_verbs<'a>(verbs: &mut Vec<&'a str>, rule: &'a Rule) {
    for verb in &rule.verbs {
        if !verbs.contains(&verb.as_str()) {
            verbs.push(verb);
        }
    }
}

/// Returns one row per resource or URL, with the union of the allowed verbs. Rows are sorted by verbs
/// first, as in kubectl.
fn permission_rows(status: &RulesStatus) -> Vec<Vec<String>> {
    // The key is the group, the resource, the name and the URL.
    let mut lines = BTreeMap::<[&str; 4], Vec<&str>>::new();
    for rule in &status.resource_rules {
        let mut names: Vec<&str> = rule.resource_names.iter().map(String::as_str).collect();
        if names.is_empty() {
            names.push("");
        }
        for group in &rule.api_groups {
            for resource in &rule.resources {
                for name in &names {
                    add_verbs(lines.entry([group, resource, name, ""]).or_default(), rule);
                }
            }
        }
    }

    for rule in &status.non_resource_rules {
        for url in &rule.non_resource_urls {
            add_verbs(lines.entry(["", "", "", url]).or_default(), rule);
        }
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
            permission_rows(&view::read(&status)),
            [["deployments.apps", "[]", "[]", "[get list]"], ["", "[/healthz]", "[]", "[get]"]]
        );
    }
}
