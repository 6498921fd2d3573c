//! Runtime cost accounting for CEL, in the cost units of cel-go.

use super::{CALL_COST_LIMIT, EvalError, Result, Val};
use crate::stdx::regex::Regex;

/// The number of bytes allocated or compared that counts as one unit of cost.
pub(super) const WORK_PER_COST: u64 = 100;

/// The CEL cost that an evaluation has used so far, and the bytes that it has allocated or compared.
#[derive(Default)]
pub(crate) struct CostMeter {
    /// The runtime cost of the current expression, as cel-go counts it.
    pub(super) cost: u64,
    /// By how much the limit is below [`CALL_COST_LIMIT`].
    pub(super) withheld: u64,
    /// Bytes allocated or compared. Upstream charges little for some large operations (nested
    /// equality, list concatenation, `replace`), so cost alone bounds neither time nor memory.
    pub(super) work: u64,
    /// Whether a namespace may have written the expression. All its searches then count at their
    /// worst. That would stop an administrator's large patterns, which upstream runs.
    pub(super) is_untrusted: bool,
    /// The most recently compiled non-literal regex, cached because a comprehension often reuses it.
    pub(super) regex: Option<(String, Regex)>,
}

impl CostMeter {
    fn limit(&self) -> u64 {
        CALL_COST_LIMIT - self.withheld
    }

    pub(super) fn charge(&mut self, cost: u64) -> Result<()> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.limit() { Err(EvalError::CostLimit) } else { Ok(()) }
    }

    pub(super) fn charge_bytes(&mut self, bytes: usize) -> Result<()> {
        self.work = self.work.saturating_add(bytes as u64);
        if self.work > self.limit() * WORK_PER_COST { Err(EvalError::CostLimit) } else { Ok(()) }
    }

    /// Charges the evaluation for the memory of `count` CEL values before they are allocated.
    pub(super) fn charge_value_allocation(&mut self, count: usize) -> Result<()> {
        self.charge_bytes(count.saturating_mul(size_of::<Val>()))
    }

    /// Charges the cost of a function call before it runs.
    pub(super) fn charge_function_call(
        &mut self,
        cost: FunctionCostModel,
        args: &[Val],
        ambiguous: bool,
    ) -> Result<()> {
        let size = |at: usize| args.get(at).map_or(0, Val::length_or_one) as u64;
        let is_text = matches!(args.first(), Some(Val::Str(_) | Val::Bytes(_)));
        if is_text {
            self.charge_bytes(size(0) as usize / 8)?;
        }

        self.charge(match cost {
            // cel-go's costs are per overload. It charges 1 if the type checker could not select a single
            // overload.
            FunctionCostModel::Add
            | FunctionCostModel::Order
            | FunctionCostModel::In
            | FunctionCostModel::Convert
                if ambiguous =>
            {
                1
            }
            FunctionCostModel::Add if !is_text => 1,
            FunctionCostModel::In if !args[1].is_list() => 1,
            FunctionCostModel::Search if is_text => size(0) / 10,
            _ => cost.for_argument_sizes(size(0), size(1)),
        })
    }
}

/// How the cost of a function depends on the sizes of its first two arguments.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FunctionCostModel {
    Fixed(u64),
    /// Linear in the size of the first argument.
    Scan,
    /// Linear in the size of the first argument, doubled because the function also writes a result of
    /// that size.
    Rewrite,
    /// Linear in the size of the second argument, such as a prefix or suffix.
    Affix,
    /// The cost of a conversion between string and bytes: linear in the input size.
    Convert,
    Add,
    Equal,
    Order,
    In,
    Contains,
    Regex,
    /// The cost of one pass over a list or string.
    Search,
    Join,
    /// The base cost of creating a list.
    Build,
    Sort,
    /// The product of the two list sizes, multiplied by this factor.
    Sets(u64),
    Network,
    Validate,
    Selector,
}

impl FunctionCostModel {
    pub(super) fn for_argument_sizes(self, first: u64, second: u64) -> u64 {
        match self {
            Self::Fixed(cost) => cost,
            Self::Scan | Self::Convert | Self::Join => string_traversal_cost(first),
            Self::Rewrite => first.div_ceil(5),
            Self::Affix => string_traversal_cost(second),
            Self::Add => string_traversal_cost(first.saturating_add(second)),
            Self::Equal | Self::Order => string_traversal_cost(first.min(second)),
            Self::In => second,
            Self::Contains => {
                string_traversal_cost(first).saturating_mul(string_traversal_cost(second))
            }
            Self::Regex => regex_cost(first, second),
            Self::Search => first,
            // This is only the base cost. The new list's items are charged once their number is known.
            Self::Build => 11,
            Self::Sort => first.saturating_mul(first).saturating_mul(2).saturating_add(11),
            Self::Sets(times) => {
                first.saturating_mul(second).saturating_mul(times).saturating_add(1)
            }
            Self::Network => 4 + string_traversal_cost(second),
            Self::Validate => regex_cost(second, 30),
            Self::Selector => second.saturating_mul(25).saturating_add(10),
        }
    }
}

/// Returns the CEL cost of traversing a string of this size.
pub(super) fn string_traversal_cost(size: u64) -> u64 {
    size.div_ceil(10)
}

pub(super) fn regex_cost(text: u64, pattern: u64) -> u64 {
    string_traversal_cost(text.saturating_add(1)).saturating_mul(pattern.div_ceil(4))
}
