//! Annotations that give Services and pods behaviour of Docker for which Kubernetes has no field.
//! `ctl stack` writes them, and the nodes act on them.

use super::{Value, meta};

/// On a Service: more names in its namespace, separated by commas. They may contain underscores and dots.
pub(crate) const DNS_ALIASES: &str = "clusterd.io/dns-aliases";
/// The number of [`DNS_ALIASES`] that one Service can have.
pub(crate) const DNS_ALIASES_MAX: usize = 64;
/// On a Service, "true": its cluster IP forwards every port, unchanged, to the ready endpoints.
pub(crate) const ALL_PORTS: &str = "clusterd.io/all-ports";
/// On a pod: the volumes, separated by commas, that get the image's files at their mount path while they are
/// empty.
pub(crate) const COPY_FROM_IMAGE: &str = "clusterd.io/copy-from-image";
/// On a pod, "true": the HEALTHCHECK of its image is the startup probe of each container that has none.
pub(crate) const IMAGE_HEALTHCHECK: &str = "clusterd.io/image-healthcheck";
/// On a pod, followed by a container's name: `USER[:GROUP]`, which replaces the user of its image.
pub(crate) const USER_PREFIX: &str = "user.clusterd.io/";

/// Warns about the annotations of a Service that have no effect.
pub(crate) fn service_warnings(service: &Value) -> Vec<String> {
    let annotation = |key: &str| meta::at(service, &["metadata", "annotations", key])?.as_str();
    let spec = &service["spec"];
    let is_external_name = spec["type"] == "ExternalName";
    let all_ports = annotation(ALL_PORTS).and_then(|value| match value {
        "true" if is_external_name || spec["clusterIP"] == "None" => {
            Some("ignored, because the Service has no cluster IP")
        }
        "true" if spec["sessionAffinity"] == "ClientIP" => {
            Some("ignored, because spec.sessionAffinity is \"ClientIP\"")
        }
        "true" | "false" => None,
        _ => Some("ignored, because it is neither \"true\" nor \"false\""),
    });
    let aliases = annotation(DNS_ALIASES).filter(|text| !text.is_empty()).and_then(|text| {
        let is_valid = |alias: &str| {
            alias.trim().split('.').all(|it| (1..=63).contains(&it.len()) && !it.contains(' '))
        };
        if is_external_name {
            Some("ignored when spec.type is \"ExternalName\"".to_owned())
        } else if text.split(',').count() > DNS_ALIASES_MAX {
            Some(format!("only the first {DNS_ALIASES_MAX} names are used"))
        } else {
            let invalid = text.split(',').find(|alias| !is_valid(alias))?;
            Some(format!("{invalid:?} is not a DNS name; separate the names by commas"))
        }
    });
    [(ALL_PORTS, all_ports), (DNS_ALIASES, aliases.as_deref())]
        .into_iter()
        .filter_map(|(key, warning)| Some(format!("metadata.annotations[{key}]: {}", warning?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn annotations_of_a_service_that_have_no_effect_get_warnings() {
        let count = |key: &str, value: &str, spec: Value| {
            let service = json!({"metadata": {"annotations": {key: value}}, "spec": spec});
            service_warnings(&service).len()
        };
        assert_eq!(count(ALL_PORTS, "true", json!({})), 0);
        assert_eq!(count(ALL_PORTS, "yes", json!({})), 1);
        assert_eq!(count(ALL_PORTS, "true", json!({"clusterIP": "None"})), 1);
        assert_eq!(count(ALL_PORTS, "true", json!({"sessionAffinity": "ClientIP"})), 1);
        assert_eq!(count(DNS_ALIASES, "my_db, a.b", json!({"clusterIP": "None"})), 0);
        assert_eq!(count(DNS_ALIASES, "a", json!({"type": "ExternalName"})), 1);
        for invalid in ["a b", "a..b", &["a"; DNS_ALIASES_MAX + 1].join(",")] {
            assert_eq!(count(DNS_ALIASES, invalid, json!({})), 1, "{invalid}");
        }
    }
}
