//! Reads and formats the change history, for `changes`, `why` and `rollout history`.

use jiff::Timestamp;

use super::session::Session;
use crate::client::http::with_query;
use crate::model::stack_variables::is_credential;
use crate::object::changes::{Action, Change, ChangeList, Difference, DifferenceType, PATH};
use crate::object::time;

const RECENT_CHANGES: usize = 5;
const RECENT_LINES_PER_CHANGE: usize = 6;

/// Which changes to fetch. An empty field selects all.
pub(super) struct Filter<'a> {
    pub namespace: &'a str,
    /// The objects or kinds to select, each as `KIND[.GROUP][/NAME]`.
    pub objects: &'a [String],
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub limit: usize,
}

pub(super) async fn fetch(session: &Session, filter: &Filter<'_>) -> anyhow::Result<ChangeList> {
    let since = filter.since.map(time::micros).unwrap_or_default();
    let until = filter.until.map(time::micros).unwrap_or_default();
    let limit = filter.limit.to_string();
    let mut parameters = vec![
        ("namespace", filter.namespace),
        ("since", since.as_str()),
        ("until", until.as_str()),
        ("limit", limit.as_str()),
    ];
    parameters.extend(filter.objects.iter().map(|object| ("object", object.as_str())));

    let path = with_query(PATH.to_owned(), &parameters);
    Ok(serde_json::from_slice(&session.bytes(&path, "application/json").await?)?)
}

/// Returns the latest changes of `objects` as indented text. It is empty without a history.
pub(super) async fn recent(
    session: &Session,
    namespace: &str,
    objects: &[String],
    since: Timestamp,
    until: Option<Timestamp>,
) -> String {
    let filter = Filter { namespace, objects, since: Some(since), until, limit: RECENT_CHANGES };
    let mut list = fetch(session, &filter).await.unwrap_or_default();
    list.items.iter_mut().flat_map(|change| &mut change.differences).for_each(hide_credential);

    let mut text = String::new();
    for change in list.items.iter().rev() {
        let mut lines = lines(change);
        if lines.len() > RECENT_LINES_PER_CHANGE + 1 {
            lines.truncate(RECENT_LINES_PER_CHANGE);
            lines.push("    (`clusterd ctl changes` shows the rest)".to_owned());
        }
        text.extend(lines.iter().map(|line| format!("  {line}\n")));
    }

    text.extend(list.warnings.iter().map(|warning| format!("  ({warning})\n")));
    text
}

/// Removes the values of a variable that looks like a credential. People paste the output of `why` into
/// chats.
fn hide_credential(difference: &mut Difference) {
    let Some((_, variable)) = difference.path.split_once(".env[") else { return };
    let name = variable.split(']').next().unwrap_or(variable);

    let mut values = difference.old.iter().chain(&difference.new).chain(&difference.lines);
    if values.any(|value| is_credential(name, value)) {
        difference.old = None;
        difference.new = None;
        difference.lines.clear();
    }
}

pub(super) fn author(change: &Change) -> String {
    match &change.impersonator {
        Some(impersonator) => format!("{} (via {impersonator})", change.user),
        None => change.user.clone(),
    }
}

/// Returns a heading and the differences below it.
pub(super) fn lines(change: &Change) -> Vec<String> {
    let Change { namespace, name, .. } = change;
    let time = time::seconds(change.time);
    let kind = change.kind.to_lowercase();
    let place = if namespace.is_empty() { String::new() } else { format!(" in {namespace}") };
    let verb = match change.action {
        Action::Create => "created",
        Action::Update => "changed",
        Action::Delete => "deleted",
    };

    let mut lines = vec![format!("{time}  {} {verb} {kind}/{name}{place}", author(change))];
    for difference in &change.differences {
        lines.push(format!("    {}: {}", difference.path, summary(difference)));
        lines.extend(difference.lines.iter().map(|line| format!("      {line}")));
    }
    lines.extend(change.note.iter().map(|note| format!("    ({note})")));

    // A line feed in a name could forge another user's entry.
    lines.iter().map(|line| line.replace('\n', "\\n")).collect()
}

fn summary(difference: &Difference) -> String {
    let verb = match difference.r#type {
        DifferenceType::Added => "added",
        DifferenceType::Changed => "changed",
        DifferenceType::Removed => "removed",
    };

    match (&difference.old, &difference.new) {
        (Some(old), Some(new)) => format!("{} -> {}", visible(old), visible(new)),
        (Some(value), None) | (None, Some(value)) => format!("{verb} {}", visible(value)),
        (None, None) => verb.to_owned(),
    }
}

/// Puts a value in quotes if a reader could not otherwise see where it starts and ends.
fn visible(value: &str) -> String {
    if value.is_empty() || value.trim() != value { format!("{value:?}") } else { value.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn why_shows_that_a_password_has_changed_but_not_its_values() {
        for (variable, expected) in [("SMTP_PASSWORD", "changed"), ("THEME", "light -> dark")] {
            let mut difference = Difference {
                path: format!("spec.template.spec.containers[web].env[{variable}].value"),
                r#type: DifferenceType::Changed,
                old: Some("light".to_owned()),
                new: Some("dark".to_owned()),
                lines: Vec::new(),
            };
            hide_credential(&mut difference);
            assert_eq!(summary(&difference), expected);
        }
    }
}
