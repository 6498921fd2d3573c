//! `ctl set`: images, environment and resources of the containers that an object makes.
//!
//! Why by strategic patches of single containers: two people who change two containers at once must
//! not undo each other's work.

use clap::{Args, Subcommand};
use serde_json::json;

use crate::ctl::output;
use crate::ctl::resource::key_values::{self, Pairs};
use crate::ctl::resource::manifests::Files;
use crate::ctl::resource::mutation::{Change, report};
use crate::ctl::resource::{Choice, Found};
use crate::ctl::session::Session;
use crate::object::quantity::Quantity;
use crate::object::{Value, meta};

const MANAGER: &str = "kubectl-set";

/// Change images, environment or resources of containers
#[derive(Args, Clone, Debug)]
pub struct Set {
    #[command(subcommand)]
    what: What,
}

#[derive(Clone, Debug, Subcommand)]
enum What {
    /// Images: CONTAINER=IMAGE, or *=IMAGE for all containers
    Image {
        #[command(flatten)]
        of: Of,
    },
    /// Environment: NAME=VALUE to set, NAME- to remove
    Env {
        #[command(flatten)]
        of: Of,
        /// Only these containers; * stands for anything
        #[arg(long, short = 'c', value_name = "PATTERN", default_value = "*")]
        containers: String,
        /// Print the environment
        #[arg(long)]
        list: bool,
    },
    /// Requests and limits
    Resources {
        #[command(flatten)]
        of: Of,
        /// Only these containers; * stands for anything
        #[arg(long, short = 'c', value_name = "PATTERN", default_value = "*")]
        containers: String,
        /// As in cpu=200m,memory=512Mi
        #[arg(long, value_name = "LIST", default_value = "", hide_default_value = true)]
        limits: String,
        /// The same
        #[arg(long, value_name = "LIST", default_value = "", hide_default_value = true)]
        requests: String,
    },
}

/// Which objects, and how far it goes.
#[derive(Args, Clone, Debug)]
struct Of {
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    files: Files,
    /// All objects of the kind
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    change: Change,
}

/// Where an object keeps the spec of its pods.
fn pod_spec(one: &Found<'_>) -> anyhow::Result<&'static [&'static str]> {
    Ok(match one.kind.kind.as_str() {
        "Pod" => &["spec"],
        "CronJob" => &["spec", "jobTemplate", "spec", "template", "spec"],
        "Deployment"
        | "DaemonSet"
        | "ReplicaSet"
        | "StatefulSet"
        | "Job"
        | "ReplicationController" => &["spec", "template", "spec"],
        kind => anyhow::bail!("the object is not a pod or does not have a pod template: {kind}"),
    })
}

const LISTS: [&str; 2] = ["containers", "initContainers"];

/// The containers of a list, with their names.
fn containers<'a>(
    one: &'a Found<'_>,
    path: &[&str],
    list: &str,
) -> impl Iterator<Item = (&'a str, &'a Value)> + use<'a> {
    let spec = meta::at(&one.object, path);
    let list = spec.and_then(|spec| spec.get(list)).and_then(Value::as_array);
    list.into_iter().flatten().map(|container| (meta::text(container, &["name"]), container))
}

/// Whether a name is meant by a pattern with `*`.
fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = name.strip_prefix(parts.next().unwrap_or("")) else { return false };
    let parts: Vec<&str> = parts.collect();
    let Some((last, middle)) = parts.split_last() else { return rest.is_empty() };
    for part in middle {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

/// A patch that changes containers: `of` gives the change of one, if it has any.
fn patch(
    one: &Found<'_>,
    mut of: impl FnMut(&str, &Value) -> Option<Value>,
) -> anyhow::Result<Option<Value>> {
    let path = pod_spec(one)?;
    let mut spec = json!({});
    for list in LISTS {
        let changed = containers(one, path, list).filter_map(|(name, container)| {
            let mut change = of(name, container)?;
            change["name"] = name.into();
            Some(change)
        });
        let changed: Vec<Value> = changed.collect();
        if !changed.is_empty() {
            spec[list] = changed.into();
        }
    }
    if spec == json!({}) {
        return Ok(None);
    }
    Ok(Some(path.iter().rev().fold(spec, |inner, name| json!({ (*name): inner }))))
}

impl Set {
    /// Runs the verb.
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        match &self.what {
            What::Image { of } => images(session, of).await,
            What::Env { of, containers, list } => env(session, of, containers, *list).await,
            What::Resources { of, containers, limits, requests } => {
                resources(session, of, containers, limits, requests).await
            }
        }
    }
}

impl Of {
    async fn find<'s>(
        &self,
        session: &'s Session,
        words: Vec<String>,
    ) -> anyhow::Result<Vec<Found<'s>>> {
        anyhow::ensure!(
            !words.is_empty() || !self.files.filename.is_empty(),
            "one or more resources must be specified as <resource> <name> or <resource>/<name>"
        );
        let choice = Choice { words, ..self.choice.clone() };
        choice.find(session, &self.files, self.all, false).await
    }

    /// Sends a patch and says so; nothing is said where nothing changes, as by kubectl.
    async fn send(
        &self,
        session: &Session,
        one: &Found<'_>,
        patch: Option<Value>,
        did: &str,
    ) -> anyhow::Result<()> {
        let Some(patch) = patch else { return Ok(()) };
        let object = self.change.strategic(session, one, patch, MANAGER).await?;
        self.change.tell(one.kind, &object, did)
    }
}

async fn images(session: &Session, of: &Of) -> anyhow::Result<i32> {
    let (words, images) = key_values::split(&of.choice.words, "image")?;
    let Pairs { set: images, remove } = Pairs::parse(&images, "image")?;
    anyhow::ensure!(remove.is_empty(), "invalid image format: {}-", remove.join("-, "));
    anyhow::ensure!(!images.is_empty(), "at least one image update is required");
    anyhow::ensure!(
        images.len() == 1 || images.iter().all(|(name, _)| name != "*"),
        "all containers are already specified by *, but saw more than one \
         container_name=container_image pairs"
    );
    let mut code = 0;
    for one in of.find(session, words).await? {
        let mut found = Vec::new();
        let change = patch(&one, |name, container| {
            let (wanted, image) = images.iter().find(|(of, _)| of == name || of == "*")?;
            found.push(wanted.clone());
            (meta::text(container, &["image"]) != image).then(|| json!({ "image": image }))
        });
        report(&mut code, async { of.send(session, &one, change?, "image updated").await }.await)?;
        for (name, _) in images.iter().filter(|(name, _)| !found.contains(name)) {
            report(&mut code, Err(anyhow::anyhow!("unable to find container named {name:?}")))?;
        }
    }
    Ok(code)
}

async fn env(session: &Session, of: &Of, pattern: &str, list: bool) -> anyhow::Result<i32> {
    let (words, changes) = key_values::split(&of.choice.words, "environment")?;
    let pairs = Pairs::parse(&changes, "environment")?;
    anyhow::ensure!(
        list || !changes.is_empty(),
        "at least one environment variable must be provided"
    );
    let mut code = 0;
    for one in of.find(session, words).await? {
        if list {
            report(&mut code, list_env(&one, pattern))?;
            continue;
        }
        let path = pod_spec(&one)?;
        if !LISTS.iter().any(|list| containers(&one, path, list).any(|(n, _)| matches(pattern, n)))
        {
            let (kind, name) = (&one.kind.kind, &one.name);
            eprintln!("Warning: {kind}/{name} does not have any containers matching {pattern:?}");
        }
        let change = patch(&one, |name, container| {
            matches(pattern, name).then(|| env_change(container, &pairs))?
        });
        report(&mut code, async { of.send(session, &one, change?, "env updated").await }.await)?;
    }
    Ok(code)
}

fn env_change(container: &Value, pairs: &Pairs) -> Option<Value> {
    let old = container.get("env").and_then(Value::as_array);
    let held = |key: &str| old?.iter().find(|one| meta::text(one, &["name"]) == key);
    let set = pairs.set.iter().filter(|(key, value)| {
        !pairs.remove.contains(key) && held(key).is_none_or(|one| one["value"] != json!(value))
    });
    // A reference that was there must go, or the variable would have two sources.
    let set = set.map(|(key, value)| match held(key).and_then(|one| one.get("valueFrom")) {
        Some(_) => json!({"name": key, "value": value, "valueFrom": null}),
        None => json!({"name": key, "value": value}),
    });
    let gone = pairs.remove.iter().filter(|key| held(key).is_some());
    let gone = gone.map(|key| json!({"name": key, "$patch": "delete"}));
    let changes: Vec<Value> = set.chain(gone).collect();
    (!changes.is_empty()).then(|| json!({ "env": changes }))
}

fn list_env(one: &Found<'_>, pattern: &str) -> anyhow::Result<()> {
    let path = pod_spec(one)?;
    let mut text = String::new();
    for list in LISTS {
        for (name, container) in containers(one, path, list) {
            if !matches(pattern, name) {
                continue;
            }
            text += &format!("# {} {}, container {name}\n", one.kind.kind, one.name);
            for variable in container.get("env").and_then(Value::as_array).into_iter().flatten() {
                let key = meta::text(variable, &["name"]);
                text += &match variable.get("valueFrom") {
                    None => format!("{key}={}\n", meta::text(variable, &["value"])),
                    Some(source) => format!("# {key} from {}\n", source_of(source)),
                };
            }
        }
    }
    output::print(&text)
}

fn source_of(source: &Value) -> String {
    let text = |path: &[&str]| meta::text(source, path).to_owned();
    let keyed = [("configMapKeyRef", "configmap"), ("secretKeyRef", "secret")];
    for (field, what) in keyed {
        if source.get(field).is_some() {
            return format!("{what} {}, key {}", text(&[field, "name"]), text(&[field, "key"]));
        }
    }
    match source.get("fieldRef") {
        Some(_) => format!("field path {}", text(&["fieldRef", "fieldPath"])),
        None => format!("resource {}", text(&["resourceFieldRef", "resource"])),
    }
}

async fn resources(
    session: &Session,
    of: &Of,
    pattern: &str,
    limits: &str,
    requests: &str,
) -> anyhow::Result<i32> {
    anyhow::ensure!(
        !limits.is_empty() || !requests.is_empty(),
        "you must specify an update to requests or limits (in the form of --requests/--limits)"
    );
    let wanted = [("limits", amounts(limits)?), ("requests", amounts(requests)?)];
    let mut code = 0;
    for one in of.find(session, of.choice.words.clone()).await? {
        let mut found = false;
        let change = patch(&one, |name, container| {
            if !matches(pattern, name) {
                return None;
            }
            found = true;
            let mut change = json!({});
            for (field, amounts) in &wanted {
                let differs = amounts.iter().filter(|(resource, amount)| {
                    meta::text(container, &["resources", field, resource]) != amount.as_str()
                });
                for (resource, amount) in differs {
                    change[field][resource] = amount.as_str().into();
                }
            }
            (change != json!({})).then(|| json!({ "resources": change }))
        });
        let did = "resource requirements updated";
        report(&mut code, async { of.send(session, &one, change?, did).await }.await)?;
        if !found {
            let error = anyhow::anyhow!("unable to find container named {pattern}");
            report(&mut code, Err(error))?;
        }
    }
    Ok(code)
}

/// `cpu=200m,memory=512Mi`
fn amounts(text: &str) -> anyhow::Result<Vec<(String, String)>> {
    let parts = text.split(',').filter(|part| !part.is_empty());
    let parts = parts.map(|part| {
        let (resource, amount) = part.split_once('=').ok_or_else(|| {
            anyhow::anyhow!("Invalid argument syntax {part}, expected <resource>=<value>")
        })?;
        let amount = Quantity::parse(amount).map_err(anyhow::Error::msg)?;
        Ok((resource.to_owned(), amount.to_string()))
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_choose_containers() {
        for (pattern, name, is) in [
            ("*", "a", true),
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*b", "ab", true),
            ("a*c", "abc", true),
            ("a*c", "abd", false),
        ] {
            assert_eq!(matches(pattern, name), is, "{pattern} {name}");
        }
    }

    #[test]
    fn only_what_differs_is_sent() {
        let container = json!({"env": [{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {}},
            {"name": "C", "value": "3"}]});
        let change = |text: &str| {
            let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
            env_change(&container, &Pairs::parse(&words, "environment").unwrap())
        };
        assert_eq!(change("A=1 D-"), None);
        let expected = json!({"env": [{"name": "B", "value": "2", "valueFrom": null},
            {"name": "C", "$patch": "delete"}]});
        assert_eq!(change("B=2 C-"), Some(expected));
        assert_eq!(amounts("cpu=0.2").unwrap(), [("cpu".to_owned(), "200m".to_owned())]);
    }
}
