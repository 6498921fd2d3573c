//! Keeps a service from starting empty where a bound directory has had data, unless the user asks for that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::Preparation;
use super::admission::Admitted;
use super::forms::Adapted;
use crate::compose::record::Record;
use crate::model::stack::claims::{HOST_PATH, anonymous_name, first_name, is_host_path};
use crate::model::stack::node_calls::{Answer, Question};
use crate::model::storage::SELECTED_NODE;
use crate::object::{Value, meta};
use crate::stacks::error::{Error, Result};
use crate::stacks::execute::uids;
use crate::stacks::nodes;
use crate::stacks::objects::{annotation, items, kind, service_label, template};

/// Returns the paths of the host that a workload binds, by their paths in the container.
fn bound_paths(workload: &Value) -> BTreeMap<&str, &str> {
    let spec = &template(workload)["spec"];
    let mounts = items(&spec["containers"][0]["volumeMounts"]).iter().filter_map(|mount| {
        let volume =
            items(&spec["volumes"]).iter().find(|volume| volume["name"] == mount["name"])?;
        Some((mount["mountPath"].as_str()?, volume["hostPath"]["path"].as_str()?))
    });
    mounts.collect()
}

impl Preparation<'_> {
    /// Fails if a path that a service binds is gone, or is new and empty while its former one has files. With
    /// `newVolumes`, it returns the UIDs of the PVCs that would keep the services from starting.
    pub(super) async fn check_directories(
        &self,
        record: &Record,
        pods: &BTreeMap<String, Admitted>,
    ) -> Result<BTreeSet<String>> {
        let mut claims = BTreeMap::<&str, BTreeMap<&str, &Value>>::new();
        for claim in self
            .live
            .claims
            .iter()
            .filter(|claim| is_host_path(meta::name(claim)) && !meta::is_deleting(claim))
        {
            claims
                .entry(annotation(claim, SELECTED_NODE))
                .or_default()
                .insert(annotation(claim, HOST_PATH), claim);
        }

        // A node tells only of the paths that a pod of this namespace may look at.
        let mut renewed = BTreeSet::new();
        if self.stack.spec.restores_data() || pods.values().any(|pod| pod.refusal.is_some()) {
            return Ok(renewed);
        }

        let wanted = record.bound_paths();
        for (node, claims) in claims {
            let paths = wanted.iter().chain(claims.keys()).map(|path| (*path).to_owned()).collect();
            let mut answers = nodes::ask(
                &self.scope().context.nodes,
                &[node.to_owned()],
                &Question::Paths(paths),
            )
            .await;
            let Some(Answer::Paths(found)) = answers.remove(node) else { continue };

            let mut left = Vec::from_iter(claims.keys().copied());
            left.retain(|path| {
                found.get(*path) == Some(&true)
                    && !wanted.iter().any(|outer| Path::new(path).starts_with(outer))
            });

            for &path in wanted.iter().filter(|path| found.get(**path) != Some(&true)) {
                match claims.get(path) {
                    Some(_) if found.contains_key(path) => {}
                    Some(claim) if self.stack.spec.new_volumes => {
                        renewed.insert(meta::uid(claim).to_owned());
                    }
                    Some(_) => return Err(missing(path, node)),
                    None if !self.stack.spec.new_volumes => {
                        self.check_successor(record, path, &left)?
                    }
                    None => {}
                }
            }

            // The PVC of a path that the user has given up and removed would only raise alerts.
            let is_bound = |path: &str| {
                let mut bound =
                    self.live.workloads().flat_map(|workload| bound_paths(workload).into_values());
                wanted.contains(path) || bound.any(|other| other == path)
            };
            let abandoned =
                claims.iter().filter(|(path, _)| !found.contains_key(**path) && !is_bound(path));
            renewed.extend(abandoned.map(|(_, claim)| meta::uid(claim).to_owned()));
        }
        Ok(renewed)
    }

    /// Fails if the empty `path` has the name or the place of one that the stack leaves with its files.
    fn check_successor(&self, record: &Record, path: &str, left: &[&str]) -> Result<()> {
        let replaces = |former: &str| {
            record.services.values().any(|service| {
                let before = self.live.get(&service.manifest).map(bound_paths).unwrap_or_default();
                let mut mounts = bound_paths(&service.manifest).into_iter();
                mounts.any(|(target, source)| source == path && before.get(target) == Some(&former))
            })
        };

        match left.iter().find(|former| {
            Path::new(former).file_name() == Path::new(path).file_name() || replaces(former)
        }) {
            None => Ok(()),
            Some(former) => Err(Error::Refused(format!(
                "the stack would start empty in {path}, and leave its files in {former} behind; deploy from the \
                 former directory, or stop the stack and move the files, or pass --new-volumes to start empty"
            ))),
        }
    }

    /// Adds a service's PVCs to the UIDs in `renewed` if `renewAnonymousVolumes` asks for that. A service
    /// that has one of those gets new pods.
    pub(super) fn renew_claims(&self, adapted: &mut Adapted, renewed: &mut BTreeSet<String>) {
        let Adapted { manifest, progress, .. } = adapted;
        let name = anonymous_name(service_label(manifest));
        let paths = bound_paths(manifest);

        let mut is_affected = false;
        for claim in &self.live.claims {
            if self.stack.spec.renew_anonymous_volumes && first_name(meta::name(claim)) == name {
                renewed.insert(meta::uid(claim).to_owned());
                is_affected = true;
            }
            is_affected |= renewed.contains(meta::uid(claim))
                && paths.values().any(|path| *path == annotation(claim, HOST_PATH));
        }
        if !is_affected {
            return;
        }

        // A PVC stays until its pods are gone, even those that have ended.
        match self.live.get(manifest) {
            Some(job) if kind(job) == "Job" => {
                _ = progress.replaces.insert(meta::uid(job).to_owned())
            }
            _ if progress.is_changed => {}
            _ => progress.replaces.extend(uids(self.live.pods_of(manifest))),
        }
        progress.runs_again = true;
    }
}

fn missing(path: &str, node: &str) -> Error {
    Error::Refused(format!(
        "{path} is missing or empty on {node}, although the stack has used it; put it back, or \
         run `ctl stack restore`, or pass --new-volumes to start empty"
    ))
}
