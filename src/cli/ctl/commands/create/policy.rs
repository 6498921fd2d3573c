//! Generates ResourceQuotas, PriorityClasses and PodDisruptionBudgets.

use std::collections::BTreeMap;

use anyhow::Context as _;
use clap::Args;
use serde_json::json;

use super::fields::{int_or_string, non_empty};
use crate::cli::ctl::resource::key_values::KeyValue;
use crate::object::Value;
use crate::object::quantity::Quantity;
use crate::object::selector::{Operator, Requirement, Selector};

/// Arguments of `ctl create quota`.
#[derive(Args, Clone, Debug)]
pub(super) struct Quota {
    /// Name of the ResourceQuota
    name: String,
    /// Limits, such as cpu=2,memory=4Gi,pods=10
    #[arg(long, value_name = "RESOURCE=QUANTITY", value_delimiter = ',')]
    hard: Vec<KeyValue>,
    /// Count only the objects in all of these scopes, such as BestEffort
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    scopes: Vec<String>,
}

impl Quota {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        let mut hard = BTreeMap::new();
        for KeyValue { key, value } in &self.hard {
            let quantity = Quantity::canonical(value).with_context(|| {
                format!("--hard={key}={value}: expected a quantity, such as 2, 500m or 4Gi")
            })?;
            hard.insert(key, quantity);
        }

        Ok(json!({
            "apiVersion": "v1",
            "kind": "ResourceQuota",
            "metadata": {"name": self.name},
            "spec": {"hard": hard, "scopes": non_empty(&self.scopes)},
        }))
    }
}

/// Arguments of `ctl create priorityclass`.
#[derive(Args, Clone, Debug)]
pub(super) struct PriorityClass {
    /// Name of the PriorityClass
    name: String,
    /// Priority of its pods
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    value: i32,
    /// Use this class for pods that name none
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    global_default: Option<bool>,
    /// When to use this class
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Whether its pods preempt those with a lower priority
    #[arg(long, value_name = "POLICY", default_value = "PreemptLowerPriority",
          value_parser = ["PreemptLowerPriority", "Never"])]
    preemption_policy: String,
}

impl PriorityClass {
    pub(super) fn manifest(&self) -> Value {
        json!({
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": self.name},
            "value": self.value,
            "globalDefault": self.global_default.filter(|is_default| *is_default),
            "description": self.description,
            "preemptionPolicy": self.preemption_policy,
        })
    }
}

/// Arguments of `ctl create poddisruptionbudget`.
#[derive(Args, Clone, Debug)]
pub(super) struct DisruptionBudget {
    /// Name of the PodDisruptionBudget
    name: String,
    /// Label selector of the pods, such as app=web
    #[arg(long, value_name = "LABELS")]
    selector: String,
    /// Number or percentage of pods that must stay available
    #[arg(long, value_name = "N|N%", required_unless_present = "max_unavailable")]
    min_available: Option<String>,
    /// Number or percentage of pods that may be unavailable
    #[arg(long, value_name = "N|N%", conflicts_with = "min_available")]
    max_unavailable: Option<String>,
}

impl DisruptionBudget {
    pub(super) fn manifest(&self) -> anyhow::Result<Value> {
        let selector = label_selector(&self.selector).context("--selector")?;
        Ok(json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": {"name": self.name},
            "spec": {
                "selector": selector,
                "minAvailable": self.min_available.as_deref().map(int_or_string),
                "maxUnavailable": self.max_unavailable.as_deref().map(int_or_string),
            },
        }))
    }
}

/// Converts a selector from its text form to a `LabelSelector`.
fn label_selector(text: &str) -> anyhow::Result<Value> {
    let selector = Selector::parse(text).map_err(anyhow::Error::msg)?;
    anyhow::ensure!(!selector.is_everything(), "the selector is empty");

    let mut labels = BTreeMap::new();
    let mut expressions = Vec::new();
    for Requirement { key, operator, values } in selector.requirements {
        let values: Vec<String> = values.into_iter().collect();
        let operator = match operator {
            Operator::In if values.len() == 1 && !labels.contains_key(&key) => {
                labels.insert(key, values.concat());
                continue;
            }
            Operator::In => "In",
            Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            Operator::GreaterThan | Operator::LessThan => {
                anyhow::bail!("< and > cannot be used in the selector of an object")
            }
        };
        expressions.push(json!({"key": key, "operator": operator, "values": non_empty(&values)}));
    }

    Ok(json!({
        "matchLabels": (!labels.is_empty()).then_some(&labels),
        "matchExpressions": non_empty(&expressions),
    }))
}
