//! Aggregation operators, such as `sum by (job)` and `topk`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::evaluate::{ABSENT, Column, Evaluator, group_columns, is_present};
use super::expression::{Aggregate, Expr, Grouping};
use super::plan::Grid;
use super::statistics::{compare_nan_last, quantile, reduction};
use super::{Error, Result, format_value};
use crate::observability::monitoring::storage::METRIC_NAME;

#[derive(Clone, Copy, Debug)]
pub(super) enum Aggregator {
    Reduce(fn(&[f64]) -> f64),
    Quantile,
    /// `topk` or `bottomk`.
    Rank {
        is_descending: bool,
    },
    CountValues,
}

impl Aggregator {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        match name {
            "quantile" => Some(Self::Quantile),
            "topk" | "bottomk" => Some(Self::Rank { is_descending: name == "topk" }),
            "count_values" => Some(Self::CountValues),
            _ => reduction(name).map(Self::Reduce),
        }
    }
}

impl Evaluator<'_> {
    pub(super) fn aggregate(&mut self, aggregate: &Aggregate, grid: Grid) -> Result<Vec<Column>> {
        let (label, parameters) = match &aggregate.parameter {
            Some(Expr::Text(label)) => (label.as_str(), Vec::new()),
            Some(scalar) => ("", self.scalar(scalar, grid)?),
            None => ("", Vec::new()),
        };
        let input = self.columns(&aggregate.input, grid)?;
        let grouping = &aggregate.grouping;

        match aggregate.aggregator {
            Aggregator::Reduce(reduce) => {
                self.reduce(input, grouping, grid, &|_, values| reduce(values))
            }
            Aggregator::Quantile => {
                self.warn_of_invalid_quantile(&parameters, aggregate.parameter_position);
                self.reduce(input, grouping, grid, &|step, all| quantile(parameters[step], all))
            }
            Aggregator::Rank { is_descending } => {
                self.rank(input, grouping, &parameters, is_descending)
            }
            Aggregator::CountValues => self.count_values(input, grouping, label, grid),
        }
    }

    fn reduce(
        &mut self,
        input: Vec<Column>,
        grouping: &Grouping,
        grid: Grid,
        reduce: &dyn Fn(usize, &mut [f64]) -> f64,
    ) -> Result<Vec<Column>> {
        let mut output = Vec::new();
        let mut values = Vec::new();
        for (labels, members) in group_columns(input, grouping) {
            let drops_name = members.iter().any(|member| member.drops_name);
            let mut column = self.new_column(labels, drops_name, grid)?;

            for (step, slot) in column.values.iter_mut().enumerate() {
                self.count_work(members.len())?;
                values.clear();
                let all = members.iter().map(|member| member.values[step]);
                values.extend(all.filter(|value| is_present(*value)));
                if !values.is_empty() {
                    *slot = reduce(step, &mut values);
                }
            }
            output.push(column);
        }
        Ok(output)
    }

    /// Keeps the first `counts[step]` values of each group.
    fn rank(
        &mut self,
        input: Vec<Column>,
        grouping: &Grouping,
        counts: &[f64],
        is_descending: bool,
    ) -> Result<Vec<Column>> {
        if counts.iter().any(|count| count.is_nan()) {
            return Err(Error::Execution("Parameter value is NaN".to_owned()));
        }
        if let Some(count) = counts.iter().find(|count| **count >= i64::MAX as f64) {
            let message = format!("Scalar value {} overflows int64", format_value(*count));
            return Err(Error::Execution(message));
        }

        let mut output = Vec::new();
        let mut ranking = Vec::new();
        for (_, mut members) in group_columns(input, grouping) {
            for (step, count) in counts.iter().enumerate() {
                self.count_work(members.len())?;

                ranking.clear();
                let all = members.iter().map(|member| member.values[step]).enumerate();
                ranking.extend(all.filter(|(_, value)| is_present(*value)));
                ranking.sort_by(|a, b| compare_nan_last(a.1, b.1, is_descending));
                for (index, _) in ranking.iter().skip(*count as usize) {
                    members[*index].values[step] = ABSENT;
                }
            }

            if counts.len() == 1 {
                members.sort_by(|a, b| compare_nan_last(a.values[0], b.values[0], is_descending));
            }
            output.append(&mut members);
        }
        Ok(output)
    }

    fn count_values(
        &mut self,
        input: Vec<Column>,
        grouping: &Grouping,
        label: &str,
        grid: Grid,
    ) -> Result<Vec<Column>> {
        let keeps_label = matches!(grouping, Grouping::Only(_)) || grouping.includes(label);
        let mut output = BTreeMap::new();

        for column in input {
            let key = column.labels.filtered(|name| grouping.includes(name));
            let key = if column.drops_name { key.without(METRIC_NAME) } else { key };
            for (step, &value) in column.values.iter().enumerate() {
                if !is_present(value) {
                    continue;
                }

                self.count_work(key.byte_len())?;
                let text = if value.is_finite() { value.to_string() } else { format_value(value) };
                let labels = if keeps_label { key.with(label, &text) } else { key.clone() };

                let counts = match output.entry(labels.clone()) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => entry.insert(self.new_column(labels, false, grid)?),
                };
                let count = &mut counts.values[step];
                *count = if is_present(*count) { *count + 1.0 } else { 1.0 };
            }
        }
        Ok(output.into_values().collect())
    }
}
