//! The CEL standard library and the Kubernetes extension libraries. Each operator or function is one
//! entry in a table.

pub(super) mod authorizer;
pub(super) mod convert;
mod formats;
mod lists;
mod network;
mod operators;
mod optionals;
mod printf;
mod quantity;
pub(super) mod regex;
pub(super) mod signature;
mod strings;
pub(super) mod time;
pub(super) mod url;
mod version;

use super::meter::{CostMeter, FunctionCostModel};
use super::{Result, Val, compare, evaluation_error, no_such_overload_error};

const UNIT: FunctionCostModel = FunctionCostModel::Fixed(1);

static LIBRARIES: &[&[Function]] = &[
    operators::FUNCTIONS,
    convert::FUNCTIONS,
    optionals::FUNCTIONS,
    strings::FUNCTIONS,
    regex::FUNCTIONS,
    lists::FUNCTIONS,
    time::FUNCTIONS,
    quantity::FUNCTIONS,
    version::FUNCTIONS,
    network::FUNCTIONS,
    url::FUNCTIONS,
    formats::FUNCTIONS,
    authorizer::FUNCTIONS,
];

/// A function with all its overloads.
#[derive(Debug)]
pub(super) struct Function {
    pub name: &'static str,
    /// The overloads, in the notation described in [`signature`].
    pub signatures: &'static str,
    pub cost: FunctionCostModel,
    pub body: FunctionImplementation,
}

/// The implementation of a CEL function whose arguments are evaluated before the call. The argument count
/// is already checked, but the function must check the argument types.
type Strict = for<'a> fn(&[Val<'a>], &mut CostMeter) -> Result<Val<'a>>;

/// How a function is evaluated. All variants except `Strict` are implemented in the interpreter itself.
#[derive(Clone, Copy, Debug)]
pub(super) enum FunctionImplementation {
    Strict(Strict),
    /// `&&` or `||`, with its short-circuit value.
    Logic(bool),
    Conditional,
    /// The `or` and `orValue` methods of CEL optionals.
    Or {
        unwrap: bool,
    },
    Authorize,
}

const fn define_strict_function(
    name: &'static str,
    signatures: &'static str,
    cost: FunctionCostModel,
    body: Strict,
) -> Function {
    define_function_with_body(name, signatures, cost, FunctionImplementation::Strict(body))
}

const fn define_function_with_body(
    name: &'static str,
    signatures: &'static str,
    cost: FunctionCostModel,
    body: FunctionImplementation,
) -> Function {
    Function { name, signatures, cost, body }
}

pub(super) fn all_functions() -> impl Iterator<Item = &'static Function> {
    LIBRARIES.iter().copied().flatten()
}

pub(super) fn find_function(name: &str) -> Option<&'static Function> {
    all_functions().find(|function| function.name == name)
}

/// Reads an optional limit argument, such as that of `split`. A negative value means no limit.
fn parse_limit_argument(arg: Option<&Val>) -> Result<usize> {
    Ok(usize::try_from(arg.map_or(Ok(-1), Val::try_as_int)?).unwrap_or(usize::MAX))
}

fn collect_string_list<'a>(
    parts: &mut dyn Iterator<Item = &str>,
    meter: &mut CostMeter,
) -> Result<Val<'a>> {
    let parts = parts.map(|part| meter.charge_bytes(48 + part.len()).map(|()| Val::string(part)));
    Val::list(parts.collect::<Result<_>>()?)
}
