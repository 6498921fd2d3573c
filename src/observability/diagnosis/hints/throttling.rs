//! Confirms by measurement that a container fails its probes for lack of CPU time.

use super::{Cause, Examination};
use crate::model::finding::Finding;
use crate::object::Value;
use crate::observability::diagnosis::inquiry::Inquiry;
use crate::stdx::encoding::percent;

/// A container that reaches its limit in this share of the scheduler's periods hardly gets to answer.
const THROTTLED_SHARE: f64 = 0.9;

/// Gives a container the cause `CpuThrottled`, if the metrics that the caller may read show that.
pub(in crate::observability::diagnosis) async fn confirm(
    inquiry: &Inquiry,
    examination: &mut Examination,
) {
    let Examination { pod, container, .. } = &*examination;
    let [namespace, name, quoted] =
        [&pod.namespace, &pod.name, container].map(|text| Value::from(text.as_str()));
    let series = format!("{{namespace={namespace},pod={name},container={quoted}}}[2m]");
    let query = format!(
        "sum(rate(container_cpu_cfs_throttled_periods_total{series})) \
         / sum(rate(container_cpu_cfs_periods_total{series})) > {THROTTLED_SHARE}"
    );

    let answer = inquiry.prometheus("query", &format!("query={}", percent::encode(&query))).await;
    if answer.unwrap_or_default().result.is_empty() {
        return;
    }

    let finding = Finding::risk(
        "CpuThrottled",
        format!("Container {container} is too slow for its probe, because it is at its CPU limit."),
    )
    .evidence("In the last two minutes, it has been throttled more than 90 % of the time.")
    .advice("Raise or remove resources.limits.cpu.");
    examination.cause = Some(Cause {
        finding,
        error: None,
        is_predicted: true,
        is_failed_lookup: false,
        server: Vec::new(),
        replaces: vec!["CpuLimitSmall".to_owned()],
    });
}
