//! Reads the objects of a running cluster. It sends only GET requests.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, ensure};

use super::entry::{Entry, Source, Unread};
use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::session::Session;
use crate::client::kubeconfig::KubeconfigFiles;
use crate::client::{ListOptions, Target};
use crate::model::migration::Verdict::NotChecked;

/// Resources that only record the state of their own cluster.
const RUNTIME_STATE: [&str; 12] = [
    "certificatesigningrequests.certificates.k8s.io",
    "controllerrevisions.apps",
    "csinodes.storage.k8s.io",
    "csistoragecapacities.storage.k8s.io",
    "events",
    "events.events.k8s.io",
    "ipaddresses.networking.k8s.io",
    "leases.coordination.k8s.io",
    "nodedrains.node.clusterd.io",
    "podcertificaterequests.certificates.k8s.io",
    "resourceslices.resource.k8s.io",
    "volumeattachments.storage.k8s.io",
];

pub(super) async fn read(kubeconfig: &Path, context: Option<&str>) -> anyhow::Result<Source> {
    let (access, credentials) =
        KubeconfigFiles::read(&[kubeconfig.to_owned()])?.resolve(context)?;
    let session = Session::new(&access, credentials, None)?;

    let server = &access.server;
    let kinds = session.kinds().await.with_context(|| format!("cannot read {server}"))?;
    ensure!(
        !kinds.is_empty(),
        "{server} is older than Kubernetes 1.30: upgrade it, or check the output of `kubectl get -o yaml`"
    );

    let mut source = Source { is_cluster: true, ..Source::default() };
    let mut seen = BTreeSet::new();
    for kind in kinds.iter().filter(|kind| can_move(kind)) {
        // Discovery lists the preferred version first.
        if seen.insert(kind.gvr.group_resource()) {
            read_kind(&session, kind, &mut source).await;
        }
    }
    Ok(source)
}

fn can_move(kind: &Kind) -> bool {
    ["list", "create"].iter().all(|needed| kind.verbs.iter().any(|verb| verb == needed))
        && !RUNTIME_STATE.contains(&kind.gvr.group_resource().as_str())
}

async fn read_kind(session: &Session, kind: &Kind, source: &mut Source) {
    match session.list(kind, &Target::all(&kind.gvr, ""), &ListOptions::default()).await {
        Ok((objects, _)) => {
            source.entries.extend(objects.into_iter().map(|object| Entry::new(object, None)));
        }
        Err(status) => {
            let step = "Use an administrator's kubeconfig, or repair the API, and check again.";
            let finding = NotChecked.because(status.message, step);
            source.unread.push(Unread { name: kind.gvr.group_resource(), finding });
        }
    }
}
