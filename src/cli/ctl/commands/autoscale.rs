//! `ctl autoscale`: creates a HorizontalPodAutoscaler for any kind that has a scale subresource.

use clap::Args;
use serde_json::json;

use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::mutation::{DryRun, MutationFlags, report_error};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::client::Client;
use crate::object::Value;
use crate::object::quantity::Quantity;

/// Arguments of `ctl autoscale`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Autoscale {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Lowest number of replicas [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..))]
    min: Option<i32>,
    /// Highest number of replicas
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..))]
    max: i32,
    /// Average CPU usage to keep: a share of the request (70%) or an amount (500m) [default: 80% if there
    /// is no other target]
    #[arg(long, value_name = "TARGET", value_parser = |text: &str| resource_target(text, "m"))]
    cpu: Option<Value>,
    /// Same as --cpu with a percentage
    #[arg(long, value_name = "PERCENT", conflicts_with = "cpu")]
    #[arg(value_parser = |text: &str| resource_target(&format!("{text}%"), ""))]
    cpu_percent: Option<Value>,
    /// Average memory usage to keep: a share of the request (60%) or an amount (200Mi)
    #[arg(long, value_name = "TARGET", value_parser = |text: &str| resource_target(text, "Mi"))]
    memory: Option<Value>,
    /// Target for a scraped metric's average per pod, such as http_requests_per_second=100 (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = pods_metric)]
    metric: Vec<Value>,
    /// Name of the autoscaler [default: the object's]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    mutation: MutationFlags,
}

fn average_value_target(text: &str) -> Option<Value> {
    let amount = Quantity::parse(text).ok().filter(|amount| *amount > Quantity::ZERO)?;
    Some(json!({"type": "AverageValue", "averageValue": amount.to_string()}))
}

/// Parses a percentage or a quantity. As in kubectl, a bare number is in `default_unit`.
fn resource_target(text: &str, default_unit: &str) -> Result<Value, String> {
    let text = text.trim();
    let target = match text.strip_suffix('%') {
        Some(percent) => {
            let percent = percent.parse::<i32>().ok().filter(|percent| *percent > 0);
            percent.map(|percent| json!({"type": "Utilization", "averageUtilization": percent}))
        }
        None if text.parse::<f64>().is_ok() => {
            average_value_target(&format!("{text}{default_unit}"))
        }
        None => average_value_target(text),
    };
    target
        .ok_or_else(|| "use a positive percentage or amount, such as 70%, 500m or 200Mi".to_owned())
}

fn pods_metric(text: &str) -> Result<Value, String> {
    let (name, value) = text.split_once('=').unwrap_or_default();
    let target = average_value_target(value).filter(|_| !name.is_empty());
    let target = target.ok_or("use a name and a positive amount, such as queue_length=30")?;
    Ok(json!({"type": "Pods", "pods": {"metric": {"name": name}, "target": target}}))
}

impl Autoscale {
    pub(crate) async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let min = self.min.unwrap_or(1);
        let max = self.max;
        anyhow::ensure!(
            min <= max,
            "--max=MAXPODS must be larger or equal to --min=MINPODS, max: {max}, min: {min}"
        );

        let found = self.selection.find(session, &self.files, false, false).await?;
        anyhow::ensure!(!found.is_empty(), "no objects passed to autoscale");

        let mut code = 0;
        for info in found {
            report_error(&mut code, self.create_autoscaler(session, &info).await)?;
        }
        Ok(code)
    }

    async fn create_autoscaler(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
    ) -> anyhow::Result<()> {
        anyhow::ensure!(
            info.kind.namespaced && info.kind.subresources.iter().any(|sub| sub == "scale"),
            "cannot autoscale a {}: it must be namespaced and have a scale subresource",
            info.kind.kind
        );

        let reference = json!({"apiVersion": info.kind.gvk().api_version(),
            "kind": info.kind.kind, "name": info.name});
        let mut autoscaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": self.name.as_ref().unwrap_or(&info.name)},
            "spec": {"scaleTargetRef": reference, "maxReplicas": self.max}});
        if session.namespace_is_explicit {
            autoscaler["metadata"]["namespace"] = info.namespace.as_str().into();
        }
        if let Some(min) = self.min {
            autoscaler["spec"]["minReplicas"] = min.into();
        }
        let metrics = self.metrics();
        if !metrics.is_empty() {
            autoscaler["spec"]["metrics"] = metrics.into();
        }

        let kind = session.kind_of(&autoscaler).await?;
        if self.mutation.dry_run != DryRun::Client {
            let target = session.target(kind, &info.namespace, "");
            let options = self.mutation.options("kubectl-autoscale");
            autoscaler = session.http.create(&target, autoscaler, &options).await?;
        }
        self.mutation.print_result(kind, &autoscaler, "autoscaled")
    }

    fn metrics(&self) -> Vec<Value> {
        let cpu = self.cpu.as_ref().or(self.cpu_percent.as_ref());
        let resources = [("cpu", cpu), ("memory", self.memory.as_ref())].into_iter();
        let resources = resources.filter_map(|(name, target)| {
            let target = target?;
            Some(json!({"type": "Resource", "resource": {"name": name, "target": target}}))
        });
        resources.chain(self.metric.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_percentages_or_amounts_with_default_units() {
        assert_eq!(resource_target("70%", "m").unwrap()["averageUtilization"], 70);
        for (text, unit, amount) in
            [("500", "m", "500m"), ("200", "Mi", "200Mi"), ("1Gi", "Mi", "1Gi")]
        {
            assert_eq!(resource_target(text, unit).unwrap()["averageValue"], amount);
        }
        for invalid in ["", "0%", "-5", "1.5%", "much", "inf"] {
            assert!(resource_target(invalid, "m").is_err(), "{invalid}");
        }
        assert_eq!(pods_metric("a_total=0.5").unwrap()["pods"]["target"]["averageValue"], "500m");
        assert!(["a", "=1", "a=0"].iter().all(|text| pods_metric(text).is_err()));
    }
}
