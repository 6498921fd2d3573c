//! `ctl auth`: who am I, and what may I do.
//!
//! Why asked of the server: it alone knows all that may allow something.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::{Client, Target, WriteOptions};
use crate::ctl::output::{self, Columns, Form};
use crate::ctl::session::Session;
use crate::object::{Gvr, Value, meta};

/// Ask who you are and what you may do
#[derive(Args, Clone, Debug)]
pub struct Auth {
    #[command(subcommand)]
    what: What,
}

#[derive(Clone, Debug, Subcommand)]
enum What {
    /// Ask whether something is allowed: yes and 0, or no and 1
    CanI(CanI),
    /// Say who the server takes you for
    Whoami {
        /// json or yaml
        #[arg(
            long,
            short = 'o',
            value_name = "FORM",
            default_value = "",
            hide_default_value = true
        )]
        output: Form,
    },
}

#[derive(Args, Clone, Debug)]
struct CanI {
    /// As in get, or * for all
    #[arg(required_unless_present = "list", conflicts_with = "list")]
    verb: Option<String>,
    /// TYPE, TYPE/NAME, or a path as in /metrics
    #[arg(required_unless_present = "list")]
    what: Option<String>,
    /// Only this part of the object, as in log
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    subresource: String,
    /// In all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Print nothing
    #[arg(long, short = 'q')]
    quiet: bool,
    /// Print all that is allowed
    #[arg(long)]
    list: bool,
    /// Leave the heading out
    #[arg(long, requires = "list")]
    no_headers: bool,
}

async fn review(session: &Session, resource: &str, body: Value) -> anyhow::Result<Value> {
    let group = match resource {
        "selfsubjectreviews" => "authentication.k8s.io",
        _ => "authorization.k8s.io",
    };
    let target = Target::all(&Gvr::new(group, "v1", resource), "");
    Ok(session.http.create(&target, body, &WriteOptions::default()).await?)
}

impl Auth {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.what {
            What::CanI(can) if can.list => can.list(session).await,
            What::CanI(can) => can.ask(session).await,
            What::Whoami { output } => whoami(session, *output).await,
        }
    }
}

async fn whoami(session: &Session, form: Form) -> anyhow::Result<i32> {
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let answer = review(session, "selfsubjectreviews", body).await?;
    if !matches!(form, Form::Table | Form::Wide) {
        output::print(&output::object(&answer, form)?)?;
        return Ok(0);
    }
    let user = &answer["status"]["userInfo"];
    let list = |value: &Value| {
        let words = value.as_array().into_iter().flatten().filter_map(Value::as_str);
        format!("[{}]", words.collect::<Vec<_>>().join(" "))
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
    output::print(&Columns::default().lines(&rows))?;
    Ok(0)
}

impl CanI {
    async fn ask(&self, session: &Session) -> anyhow::Result<i32> {
        let (verb, what) = (self.verb.as_deref().unwrap_or(""), self.what.as_deref().unwrap_or(""));
        let spec = if what.starts_with('/') {
            anyhow::ensure!(
                self.subresource.is_empty(),
                "--subresource can not be used with NonResourceURL"
            );
            json!({"nonResourceAttributes": {"verb": verb, "path": what}})
        } else {
            let (word, name) = what.split_once('/').unwrap_or((what, ""));
            let kind = session.kind(word).await.ok();
            let gvr = match kind {
                Some(kind) => kind.gvr.clone(),
                None => {
                    if !["*", "users", "groups"].contains(&word) {
                        eprintln!("Warning: the server doesn't have a resource type '{word}'");
                    }
                    Gvr::new("", "", word)
                }
            };
            if kind.is_some_and(|kind| !kind.namespaced) && !self.all_namespaces {
                let place = match gvr.group.as_str() {
                    "" => String::new(),
                    group => format!(" in group '{group}'"),
                };
                eprintln!("Warning: resource '{}' is not namespace scoped{place}", gvr.resource);
            }
            let namespace = if self.all_namespaces { "" } else { session.namespace.as_str() };
            json!({"resourceAttributes": {"namespace": namespace, "verb": verb,
                "group": gvr.group, "resource": gvr.resource, "subresource": self.subresource,
                "name": name}})
        };
        let body = json!({"apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview", "spec": spec});
        let answer = review(session, "selfsubjectaccessreviews", body).await?;
        let allowed = answer["status"]["allowed"] == json!(true);
        if !self.quiet {
            let why = ["reason", "evaluationError"].map(|field| {
                match meta::text(&answer, &["status", field]) {
                    "" => String::new(),
                    why => format!(" - {why}"),
                }
            });
            match allowed {
                true => output::print("yes\n")?,
                false => output::print(&format!("no{}\n", why.concat()))?,
            }
        }
        Ok(if allowed { 0 } else { crate::ctl::EXIT_FAILURE })
    }

    async fn list(&self, session: &Session) -> anyhow::Result<i32> {
        anyhow::ensure!(
            !self.quiet && !self.all_namespaces && self.subresource.is_empty(),
            "list option can't be specified with neither quiet, all-namespaces nor subresource \
             options"
        );
        let body = json!({"apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectRulesReview", "spec": {"namespace": session.namespace}});
        let answer = review(session, "selfsubjectrulesreviews", body).await?;
        let status = &answer["status"];
        if status["incomplete"] == json!(true) {
            let why = meta::text(status, &["evaluationError"]);
            eprintln!("Warning: the list may be incomplete: {why}");
        }
        let mut rows = rules(status);
        if !self.no_headers {
            let heading = ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"];
            rows.insert(0, heading.map(str::to_owned).into());
        }
        output::print(&Columns::default().lines(&rows))?;
        Ok(0)
    }
}

fn words<'a>(rule: &'a Value, field: &str) -> Vec<&'a str> {
    let list = rule.get(field).and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).collect()
}

/// A line for each resource or path, with all verbs that any rule allows; in kubectl's order, which
/// is by verbs first.
fn rules(status: &Value) -> Vec<Vec<String>> {
    let list = |field: &str| status.get(field).and_then(Value::as_array).into_iter().flatten();
    let mut lines = BTreeMap::<[&str; 4], Vec<&str>>::new();
    let mut add = |key, rule| {
        let known = lines.entry(key).or_default();
        words(rule, "verbs").into_iter().for_each(|verb| {
            if !known.contains(&verb) {
                known.push(verb);
            }
        });
    };
    for rule in list("resourceRules") {
        let mut names = words(rule, "resourceNames");
        if names.is_empty() {
            names.push("");
        }
        for group in words(rule, "apiGroups") {
            for resource in words(rule, "resources") {
                names.iter().for_each(|name| add([group, resource, name, ""], rule));
            }
        }
    }
    for rule in list("nonResourceRules") {
        words(rule, "nonResourceURLs").into_iter().for_each(|url| add(["", "", "", url], rule));
    }
    let mut lines: Vec<_> = lines.into_iter().map(|(key, verbs)| (verbs.join(" "), key)).collect();
    // A closing bracket comes behind a slash.
    lines.sort_by_key(|(verbs, [group, resource, name, url])| {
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
    fn rules_of_one_resource_become_one_line() {
        let rule = |verbs: Value| {
            json!({"apiGroups": ["apps"], "resources": ["deployments"],
            "verbs": verbs})
        };
        let status = json!({"resourceRules": [rule(json!(["get"])), rule(json!(["list", "get"]))],
            "nonResourceRules": [{"nonResourceURLs": ["/healthz"], "verbs": ["get"]}]});
        assert_eq!(
            rules(&status),
            [["deployments.apps", "[]", "[]", "[get list]"], ["", "[/healthz]", "[]", "[get]"]]
        );
    }
}
