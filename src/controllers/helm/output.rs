//! Keeps helm's last error in a Secret beside the HelmChart's values Secrets, and nowhere else.
//!
//! Even a chart without such Secrets can print a password that it has generated or looked up. A Secret of
//! the same name that is not of our type is never changed.

use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use super::error::Error;
use super::kinds::HelmChart;
use crate::client::Target;
use crate::object::status::Result;
use crate::reconcile::change::{Pass, reference_to};
use crate::reconcile::{Change, Object};

const SECRET_TYPE: &str = "clusterd.io/helm-output";

/// Saves the output behind `error`, and returns the message for the status and the event.
pub(super) async fn save(chart: &HelmChart, error: &Error, pass: &Pass) -> String {
    let outputs = error.outputs();
    if outputs.is_empty() {
        return error.to_string();
    }

    let text: String = outputs.iter().flat_map(|output| [output.reveal(), "\n"]).collect();
    let name = secret_name(chart);
    match write(chart, &text, pass).await {
        Ok(()) => format!(
            "{error}; its output may quote Secrets, so read it with: clusterd ctl -n {} get secret \
             {name} -o jsonpath={{.data.output}} | base64 -d",
            chart.namespace()
        ),
        // A webhook's message could quote the Secret.
        Err(status) => format!(
            "{error}; its output could not be saved in the Secret {name} (status {}): check that the \
             name is free, and that quotas and admission policies allow it",
            status.code
        ),
    }
}

/// Removes the output of an earlier failure.
pub(super) async fn discard(chart: &HelmChart, pass: &Pass) -> Result<()> {
    if let Some(secret) = find(chart, pass).await? {
        pass.apply(Change::delete(&secret)).await?;
    }
    Ok(())
}

async fn write(chart: &HelmChart, text: &str, pass: &Pass) -> Result<()> {
    let owner = reference_to(chart);
    let owner = json!({
        "apiVersion": owner.api_version, "kind": owner.kind, "name": owner.name, "uid": owner.uid,
    });
    let object = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": secret_name(chart), "ownerReferences": [owner]},
        "type": SECRET_TYPE,
        "stringData": {"output": text},
    });

    let change = match find(chart, pass).await? {
        Some(secret) => Change::merge(&secret, object),
        None => Change::Create { target: Target::all(&Secret::gvr(), chart.namespace()), object },
    };
    pass.apply(change).await.map(drop)
}

async fn find(chart: &HelmChart, pass: &Pass) -> Result<Option<Secret>> {
    let target = Target::object(&Secret::gvr(), chart.namespace(), &secret_name(chart));
    let secret = match pass.client().get(&target).await {
        Err(status) if status.is_not_found() => None,
        found => Secret::from_value(found?).ok(),
    };

    Ok(secret.filter(|secret| secret.type_.as_deref() == Some(SECRET_TYPE)))
}

fn secret_name(chart: &HelmChart) -> String {
    format!("{}.helm-output", chart.name())
}
