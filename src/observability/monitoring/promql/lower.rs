//! Converts the syntax tree of `promql-parser`, and refuses what the engine cannot evaluate.

use std::time::{Duration, UNIX_EPOCH};

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{self as ast, AtModifier, LabelModifier, VectorMatchCardinality};

use super::aggregations::Aggregator;
use super::duration::DurationExpr;
use super::expression::{
    Aggregate, At, Binary, Call, Cardinality, Expr, Grouping, Range, RangeSource, Selector, Shift,
};
use super::functions::Function;
use super::normalize::Normalized;
use super::operators::Operation;
use super::tokens::{CallSite, Token, find_syntax_error};
use super::{Error, Query, Result};
use crate::observability::monitoring::compiler::Compiler;
use crate::observability::monitoring::storage::{METRIC_NAME, Matcher};

/// The parser's message for every token that its grammar does not allow.
const SYNTAX_ERROR: &str = "invalid promql query";

pub(super) fn lower(
    tokens: &[Token<'_>],
    normalized: Normalized,
    compiler: &mut Compiler,
) -> Result<Query> {
    let tree = ast::parse(&normalized.text).map_err(|message| {
        let located = (message == SYNTAX_ERROR).then(|| find_syntax_error(tokens)).flatten();
        located.unwrap_or_else(|| parse_error(message))
    })?;
    let root = Lowering { tokens, normalized, compiler, selectors: 0 }.expr(&tree)?;
    Ok(Query { root, is_scalar: is_scalar(&tree) })
}

fn parse_error(message: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("parse error: {message}"))
}

fn experimental(what: &str) -> String {
    format!("{what} is experimental in Prometheus and is not supported")
}

fn is_scalar(expr: &ast::Expr) -> bool {
    expr.value_type() == ValueType::Scalar
}

fn grouping(modifier: &LabelModifier) -> Grouping {
    match modifier {
        LabelModifier::Include(names) => Grouping::Only(sorted(&names.labels)),
        LabelModifier::Exclude(names) => Grouping::Except(sorted(&names.labels)),
    }
}

fn sorted(names: &[String]) -> Vec<String> {
    let mut names = names.to_vec();
    names.sort_unstable();
    names
}

struct Lowering<'a> {
    /// The tokens after the name of the last call. Calls are converted in the order of the text.
    tokens: &'a [Token<'a>],
    normalized: Normalized,
    compiler: &'a mut Compiler,
    selectors: usize,
}

impl Lowering<'_> {
    fn expr(&mut self, expr: &ast::Expr) -> Result<Expr> {
        match expr {
            ast::Expr::NumberLiteral(number) => Ok(Expr::Number(number.val)),
            ast::Expr::StringLiteral(text) => Ok(Expr::Text(text.val.clone())),
            ast::Expr::Paren(inner) => self.expr(&inner.expr),
            ast::Expr::Unary(inner) => self.expr(&inner.expr).map(Box::new).map(Expr::Negate),
            ast::Expr::VectorSelector(selector) => self.selector(selector).map(Expr::Selector),
            ast::Expr::MatrixSelector(matrix) => self.matrix(matrix),
            ast::Expr::Subquery(subquery) => self.subquery(subquery),
            ast::Expr::Binary(binary) => self.binary(binary),
            ast::Expr::Aggregate(aggregate) => self.aggregate(aggregate),
            ast::Expr::Call(call) => self.call(call),
            ast::Expr::Extension(_) => Err(parse_error(SYNTAX_ERROR)),
        }
    }

    fn duration(&self, index: Duration) -> Result<DurationExpr> {
        let duration = self.normalized.durations.get(index.as_secs() as usize);
        duration.cloned().ok_or_else(|| parse_error(SYNTAX_ERROR))
    }

    fn shift(&self, at: &Option<AtModifier>, offset: &Option<ast::Offset>) -> Result<Shift> {
        let millis = |since: Duration| i64::try_from(since.as_millis()).unwrap_or(i64::MAX);
        let at = at.as_ref().map(|at| match at {
            AtModifier::Start => At::Start,
            AtModifier::End => At::End,
            AtModifier::At(time) => At::Millis(match time.duration_since(UNIX_EPOCH) {
                Ok(after) => millis(after),
                Err(before) => -millis(before.duration()),
            }),
        });

        let offset = match offset {
            Some(ast::Offset::Pos(index)) => Some(self.duration(*index)?),
            Some(ast::Offset::Neg(_)) => return Err(parse_error(SYNTAX_ERROR)),
            None => None,
        };

        Ok(Shift { at, offset })
    }

    fn selector(&mut self, selector: &ast::VectorSelector) -> Result<Selector> {
        let mut matchers = Vec::new();
        for placeholder in &selector.matchers.matchers {
            let index = placeholder.value.parse::<usize>().ok();
            let matcher = index.and_then(|index| self.normalized.matchers.get(index));
            matchers.push(matcher.cloned().ok_or_else(|| parse_error(SYNTAX_ERROR))?);
        }

        if let Some(name) = &selector.name {
            if let Some(other) = matchers.iter().find(|matcher| matcher.name() == METRIC_NAME) {
                let other = other.value();
                let message = format!("metric name must not be set twice: {name:?} or {other:?}");
                return Err(parse_error(message));
            }
            matchers.insert(0, Matcher::equal(METRIC_NAME, name));
        }

        if matchers.iter().all(|matcher| matcher.matches("")) {
            return Err(parse_error("vector selector must contain at least one non-empty matcher"));
        }

        self.selectors += 1;
        let shift = self.shift(&selector.at, &selector.offset)?;
        Ok(Selector { id: self.selectors, matchers, shift })
    }

    fn matrix(&mut self, matrix: &ast::MatrixSelector) -> Result<Expr> {
        let source = RangeSource::Selector(self.selector(&matrix.vs)?);
        Ok(Expr::Range(Box::new(Range { length: self.duration(matrix.range)?, source })))
    }

    fn subquery(&mut self, subquery: &ast::SubqueryExpr) -> Result<Expr> {
        let source = RangeSource::Subquery {
            expr: self.expr(&subquery.expr)?,
            step: subquery.step.map(|step| self.duration(step)).transpose()?,
            shift: self.shift(&subquery.at, &subquery.offset)?,
        };
        Ok(Expr::Range(Box::new(Range { length: self.duration(subquery.range)?, source })))
    }

    fn binary(&mut self, binary: &ast::BinaryExpr) -> Result<Expr> {
        let modifier = binary.modifier.clone().unwrap_or_default();
        if modifier.fill_values != ast::VectorMatchFillValues::default() {
            return Err(parse_error(experimental("the fill modifier")));
        }

        let symbol = binary.op.to_string();
        let operation = Operation::from_symbol(&symbol)
            .ok_or_else(|| parse_error(format!("the operator {symbol} is not supported")))?;
        let (cardinality, included) = match modifier.card {
            VectorMatchCardinality::ManyToOne(names) => (Cardinality::ManyToOne, names.labels),
            VectorMatchCardinality::OneToMany(names) => (Cardinality::OneToMany, names.labels),
            _ => (Cardinality::OneToOne, Vec::new()),
        };

        Ok(Expr::Binary(Box::new(Binary {
            operation,
            left: self.expr(&binary.lhs)?,
            right: self.expr(&binary.rhs)?,
            is_left_scalar: is_scalar(&binary.lhs),
            is_right_scalar: is_scalar(&binary.rhs),
            returns_bool: modifier.return_bool,
            matching: modifier.matching.as_ref().map_or(Grouping::Except(Vec::new()), grouping),
            cardinality,
            included,
        })))
    }

    fn aggregate(&mut self, aggregate: &ast::AggregateExpr) -> Result<Expr> {
        let name = aggregate.op.to_string();
        let site = CallSite::find_next(&mut self.tokens, &name);
        let aggregator = Aggregator::from_name(&name)
            .ok_or_else(|| site.name.error(experimental(&format!("{name}()"))))?;

        let parameter = aggregate.param.as_ref().map(|expr| self.expr(expr)).transpose()?;
        if matches!(&parameter, Some(Expr::Text(label)) if label.is_empty()) {
            return Err(site.argument(0).error("invalid label name \"\""));
        }

        Ok(Expr::Aggregate(Box::new(Aggregate {
            aggregator,
            parameter,
            input: self.expr(&aggregate.expr)?,
            grouping: aggregate.modifier.as_ref().map_or(Grouping::Only(Vec::new()), grouping),
            parameter_position: site.argument(0),
        })))
    }

    fn call(&mut self, call: &ast::Call) -> Result<Expr> {
        let name = call.func.name;
        let site = CallSite::find_next(&mut self.tokens, name);
        let function = Function::from_name(name)
            .ok_or_else(|| site.name.error(experimental(&format!("{name}()"))))?;

        let mut arguments = Vec::new();
        for (index, argument) in call.args.args.iter().enumerate() {
            // The parser does not check the type of a literal in `exp` and the logarithms.
            if call.func.arg_types.get(index) == Some(&ValueType::Vector) && is_scalar(argument) {
                let message =
                    format!("expected type vector in call to function '{name}', got scalar");
                return Err(site.argument(index).error(message));
            }
            arguments.push(self.expr(argument)?);
        }

        let mut call = Call { function, arguments, regex: None, site };
        prepare_label_arguments(&mut call, name, self.compiler)?;
        Ok(Expr::Call(Box::new(call)))
    }
}

/// Checks the label names of `label_replace` and `label_join`, and compiles the regular expression.
fn prepare_label_arguments(call: &mut Call, name: &str, compiler: &mut Compiler) -> Result<()> {
    let sources = match call.function {
        Function::LabelJoin => 3..call.arguments.len(),
        Function::LabelReplace => {
            let regex = compiler.regex(call.arguments[4].text());
            call.regex =
                Some(regex.map_err(|error| Error::of_regex(error, call.site.argument(4)))?);
            0..0
        }
        _ => return Ok(()),
    };

    match sources.chain([1]).find(|index| call.arguments[*index].text().is_empty()) {
        Some(index) => {
            Err(call.site.argument(index).error(format!("empty label name in {name}()")))
        }
        None => Ok(()),
    }
}
