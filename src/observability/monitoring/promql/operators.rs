//! Binary operators and vector matching.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::evaluate::{
    ABSENT, Column, Evaluator, group_columns, is_present, merge_equal_columns, without_name,
};
use super::expression::{Binary, Cardinality, Grouping};
use super::plan::Grid;
use super::{Error, Result};
use crate::observability::monitoring::storage::{Labels, METRIC_NAME};

/// An arithmetic operator.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
    Power,
    Atan2,
}

impl Operator {
    pub(super) fn apply(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
            Self::Modulo => left % right,
            Self::Power => left.powf(right),
            Self::Atan2 => left.atan2(right),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Arithmetic(Operator),
    Comparison(fn(&f64, &f64) -> bool),
    And,
    Or,
    Unless,
}

impl Operation {
    pub(super) fn from_symbol(symbol: &str) -> Option<Self> {
        Some(match symbol {
            "+" => Self::Arithmetic(Operator::Add),
            "-" => Self::Arithmetic(Operator::Subtract),
            "*" => Self::Arithmetic(Operator::Multiply),
            "/" => Self::Arithmetic(Operator::Divide),
            "%" => Self::Arithmetic(Operator::Modulo),
            "^" => Self::Arithmetic(Operator::Power),
            "atan2" => Self::Arithmetic(Operator::Atan2),
            "==" => Self::Comparison(f64::eq),
            "!=" => Self::Comparison(f64::ne),
            "<" => Self::Comparison(f64::lt),
            "<=" => Self::Comparison(f64::le),
            ">" => Self::Comparison(f64::gt),
            ">=" => Self::Comparison(f64::ge),
            "and" => Self::And,
            "or" => Self::Or,
            "unless" => Self::Unless,
            _ => return None,
        })
    }
}

impl Binary {
    /// Computes one value. A comparison without `bool` gives its vector operand, or nothing.
    fn apply(&self, left: f64, right: f64) -> f64 {
        match self.operation {
            Operation::Arithmetic(operator) => operator.apply(left, right),
            Operation::Comparison(holds) if self.returns_bool => f64::from(holds(&left, &right)),
            Operation::Comparison(holds) if holds(&left, &right) => {
                if self.is_left_scalar {
                    right
                } else {
                    left
                }
            }
            _ => ABSENT,
        }
    }

    fn is_arithmetic(&self) -> bool {
        matches!(self.operation, Operation::Arithmetic(_))
    }

    fn result_labels(&self, many: &Column, one: &Column) -> Labels {
        let labels = match self.is_arithmetic() {
            true => without_name(&many.labels),
            false => many.labels.clone(),
        };

        match (self.cardinality, &self.matching) {
            (Cardinality::OneToOne, Grouping::Except(names)) => {
                labels.filtered(|label| names.iter().all(|name| name != label))
            }
            (Cardinality::OneToOne, on) => labels.filtered(|label| on.includes(label)),
            _ if self.included.is_empty() => labels,
            _ => {
                let included = self.included.iter().map(|name| (&**name, one.labels.value(name)));
                labels.iter().chain(included).collect()
            }
        }
    }

    fn result_drops_name(&self, many: &Column, one: &Column) -> bool {
        let includes_name = self.included.iter().any(|name| name == METRIC_NAME);
        let inherited = match includes_name {
            true => one.drops_name,
            false => many.drops_name && !self.is_arithmetic(),
        };
        self.returns_bool || inherited
    }

    fn duplicate_error(&self, group: &Labels, pair: [&Column; 2]) -> Error {
        let side = if self.cardinality == Cardinality::OneToMany { "left" } else { "right" };
        let mut pair = pair.map(|column| column.labels.to_string());
        pair.sort();
        Error::Execution(format!(
            "found duplicate series for the match group {group} on the {side} hand-side of the \
             operation: [{}];many-to-many matching not allowed: matching labels must be unique on \
             one side",
            pair.join(", ")
        ))
    }

    fn multiple_matches_error(&self) -> Error {
        Error::Execution(format!(
            "multiple matches for labels: {}",
            match self.cardinality {
                Cardinality::OneToOne =>
                    "many-to-one matching must be explicit (group_left/group_right)",
                _ => "grouping labels must ensure unique matches",
            }
        ))
    }
}

/// Returns, for each step, whether any of the columns has a value.
pub(super) fn presence<'a>(columns: impl IntoIterator<Item = &'a Column>, grid: Grid) -> Vec<bool> {
    let mut present = vec![false; grid.count];
    for column in columns {
        for (slot, value) in present.iter_mut().zip(&column.values) {
            *slot |= is_present(*value);
        }
    }
    present
}

/// Keeps the values of `columns` at the steps where having a match in `others` equals `wanted`.
fn filter_by_match(
    columns: &mut [Column],
    others: &[Column],
    matching: &Grouping,
    wanted: bool,
    grid: Grid,
) {
    let key = |column: &Column| column.labels.filtered(|name| matching.includes(name));
    let mut groups: HashMap<Labels, Vec<&Column>> = HashMap::new();
    others.iter().for_each(|other| groups.entry(key(other)).or_default().push(other));
    let present: HashMap<Labels, Vec<bool>> =
        groups.into_iter().map(|(key, group)| (key, presence(group, grid))).collect();

    for column in columns {
        let present = present.get(&key(column));
        let has_match = |step: usize| present.is_some_and(|present| present[step]);
        column.update(|step, value| if has_match(step) == wanted { value } else { ABSENT });
    }
}

/// The series of both sides that have the same matching labels.
struct MatchGroup<'a> {
    /// The series of the "many" side, with their positions in it.
    many: Vec<(usize, Column)>,
    one: &'a [Column],
    /// The index in `one` of the series that has a value, for each step.
    partners: Vec<Option<u32>>,
}

impl Evaluator<'_> {
    pub(super) fn binary(&mut self, binary: &Binary, grid: Grid) -> Result<Vec<Column>> {
        let mut left = self.columns(&binary.left, grid)?;
        let mut right = self.columns(&binary.right, grid)?;

        match binary.operation {
            Operation::And | Operation::Unless => {
                let wanted = matches!(binary.operation, Operation::And);
                filter_by_match(&mut left, &right, &binary.matching, wanted, grid);
                Ok(left)
            }
            Operation::Or => {
                filter_by_match(&mut right, &left, &binary.matching, false, grid);
                left.append(&mut right);
                merge_equal_columns(left)
            }
            _ if binary.is_right_scalar => Ok(with_scalar(binary, left, &right[0], false)),
            _ if binary.is_left_scalar => Ok(with_scalar(binary, right, &left[0], true)),
            _ if binary.cardinality == Cardinality::OneToMany => {
                self.join(binary, right, left, grid)
            }
            _ => self.join(binary, left, right, grid),
        }
    }

    fn join(
        &mut self,
        binary: &Binary,
        many: Vec<Column>,
        one: Vec<Column>,
        grid: Grid,
    ) -> Result<Vec<Column>> {
        let is_many_present = presence(&many, grid);
        let mut many_by_key: HashMap<Labels, Vec<(usize, Column)>> = HashMap::new();
        for (position, column) in many.into_iter().enumerate() {
            let key = column.labels.filtered(|name| binary.matching.includes(name));
            many_by_key.entry(key).or_default().push((position, column));
        }

        let mut output = Vec::new();
        for (key, one) in group_columns(one, &binary.matching) {
            let mut partners = vec![None; grid.count];
            for (index, column) in one.iter().enumerate() {
                for (step, partner) in partners.iter_mut().enumerate() {
                    if is_present(column.values[step])
                        && is_many_present[step]
                        && let Some(other) = partner.replace(index as u32)
                    {
                        return Err(binary.duplicate_error(&key, [&one[other as usize], column]));
                    }
                }
            }

            let many = many_by_key.remove(&key).unwrap_or_default();
            output.extend(self.join_group(
                binary,
                MatchGroup { many, one: &one, partners },
                grid,
            )?);
        }

        // The order of the input matters after `sort` and `topk`.
        output.sort_by_key(|(position, _)| *position);
        merge_equal_columns(output.into_iter().map(|(_, column)| column).collect())
    }

    fn join_group(
        &mut self,
        binary: &Binary,
        group: MatchGroup<'_>,
        grid: Grid,
    ) -> Result<Vec<(usize, Column)>> {
        let mut output: Vec<(usize, Column)> = Vec::new();
        let mut output_indexes = HashMap::new();
        // The steps that have had a match: for each result, or for the whole group if it is one-to-one.
        let mut matched: Vec<Vec<bool>> = Vec::new();

        for (position, many) in group.many {
            let mut current = None;
            for (step, partner) in group.partners.iter().enumerate() {
                let Some(partner) = partner.filter(|_| is_present(many.values[step])) else {
                    continue;
                };

                let one = &group.one[partner as usize];
                let index = match current {
                    Some((known, index)) if known == partner => index,
                    _ => {
                        let labels = binary.result_labels(&many, one);
                        self.count_work(labels.byte_len())?;
                        match output_indexes.entry(labels.clone()) {
                            Entry::Occupied(entry) => *entry.get(),
                            Entry::Vacant(entry) => {
                                let drops_name = binary.result_drops_name(&many, one);
                                output.push((position, self.new_column(labels, drops_name, grid)?));
                                matched.push(vec![false; grid.count]);
                                *entry.insert(output.len() - 1)
                            }
                        }
                    }
                };
                current = Some((partner, index));

                let unique = if binary.cardinality == Cardinality::OneToOne { 0 } else { index };
                if std::mem::replace(&mut matched[unique][step], true) {
                    return Err(binary.multiple_matches_error());
                }

                output[index].1.values[step] = match binary.cardinality {
                    Cardinality::OneToMany => binary.apply(one.values[step], many.values[step]),
                    _ => binary.apply(many.values[step], one.values[step]),
                };
            }
        }

        Ok(output)
    }
}

fn with_scalar(
    binary: &Binary,
    mut columns: Vec<Column>,
    scalar: &Column,
    is_scalar_first: bool,
) -> Vec<Column> {
    for column in &mut columns {
        column.drops_name |= binary.is_arithmetic() || binary.returns_bool;
        column.update(|step, value| match is_scalar_first {
            true => binary.apply(scalar.values[step], value),
            false => binary.apply(value, scalar.values[step]),
        });
    }
    columns
}
