//! Chooses the workload that stands for an application, such as the web server and not its database.

use super::application::Members;
use super::inventory::{Item, Kind};
use super::sites;
use super::workloads::{is_off, pod_spec, should_run};
use crate::object::annotations::SERVICE_LABEL;

/// The labels with which a stack or a chart names the part that an object belongs to.
const PART_LABELS: [&str; 2] = [SERVICE_LABEL, "helm.sh/chart"];
/// Words in the names and images of workloads that only serve other workloads.
const BACKING_WORDS: &str = "cache clickhouse database db elasticsearch etcd influxdb kafka mariadb \
    memcached minio mongo mongodb mysql nats opensearch pg pgvector postgis postgres postgresql \
    rabbitmq redis valkey";

/// The traits of a main workload, the most telling first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Prominence {
    has_site: bool,
    is_front: bool,
    is_server: bool,
    is_published: bool,
    has_name_of_application: bool,
    is_stateless: bool,
}

/// Returns an application's main workload. There is none if that has been deleted, so that a database
/// that is left over does not take its place.
pub(super) fn of<'a>(name: &str, members: &Members<'a>) -> Option<&'a Item> {
    let ranked = members.workloads.iter().map(|item| (prominence(name, members, item), *item));
    // Of equal ones, `max_by` returns the last.
    let (best, workload) = ranked.rev().max_by(|a, b| a.0.cmp(&b.0))?;

    let has_orphan = members.entrances.iter().any(|entrance| {
        entrance.workloads.is_empty() && has_lost_its_workload(entrance.service, members)
    });
    (best.has_site || !has_orphan).then_some(workload)
}

fn prominence(name: &str, members: &Members<'_>, workload: &Item) -> Prominence {
    let entrances = || {
        let all = members.entrances.iter();
        all.filter(|entrance| entrance.workloads.iter().any(|own| std::ptr::eq(*own, workload)))
    };
    let spec = pod_spec(workload);
    let has_claims = spec.volumes.iter().any(|volume| volume.claim_name().is_some());

    Prominence {
        has_site: entrances().any(|entrance| entrance.has_route),
        is_front: !is_backing(workload),
        is_server: should_run(workload) || is_off(workload),
        is_published: entrances().next().is_some() || sites::host_ports(workload).next().is_some(),
        has_name_of_application: workload.metadata.name == name,
        is_stateless: workload.kind != Kind::STATEFUL_SET && !has_claims,
    }
}

/// Whether the last word of a workload's name, or the name of its image, is that of a database or the like.
fn is_backing(workload: &Item) -> bool {
    let containers = &pod_spec(workload).containers;
    let image = containers.first().and_then(|container| container.image.rsplit('/').next());
    let words = [
        workload.metadata.name.rsplit('-').next(),
        image.and_then(|image| image.split([':', '@']).next()),
    ];
    BACKING_WORDS.split(' ').any(|word| words.contains(&Some(word)))
}

/// Whether a Service is of a stack's service or of a chart that has no workload in the application.
fn has_lost_its_workload(service: &Item, members: &Members<'_>) -> bool {
    PART_LABELS.iter().any(|key| {
        service.metadata.labels.get(*key).is_some_and(|part| {
            members.workloads.iter().all(|own| own.metadata.labels.get(*key) != Some(part))
        })
    })
}
