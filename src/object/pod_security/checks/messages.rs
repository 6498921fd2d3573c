//! Formatting of Pod Security violation messages.

pub(super) fn join_quoted<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<String> = texts.into_iter().map(|text| format!("{:?}", text.as_ref())).collect();
    texts.join(", ")
}

pub(super) fn pluralize<'a>(one: &'a str, many: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { many }
}

pub(super) fn container_list(names: &[&str]) -> String {
    format!("{} {}", pluralize("container", "containers", names.len()), join_quoted(names))
}

/// Describes where a forbidden value is set: on the pod, on containers, or both.
pub(super) fn describe_violators(pod_violates: bool, names: &[&str]) -> Option<String> {
    let containers = (!names.is_empty()).then(|| container_list(names));
    let parts: Vec<String> =
        pod_violates.then(|| "pod".to_owned()).into_iter().chain(containers).collect();
    (!parts.is_empty()).then(|| parts.join(" and "))
}
