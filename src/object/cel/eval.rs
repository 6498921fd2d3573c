//! Evaluates type-checked CEL expressions.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::library::{Function, FunctionImplementation, convert};
use super::meter::{CostMeter, FunctionCostModel, WORK_PER_COST};
use super::tree::{
    Comprehension, ComprehensionKind, ExpressionKind, FieldSelectionKind, LiteralElement, Node,
};
use super::types::DYN;
use super::value::{MapKey, StringValue};
use super::{
    AuthorizationAttributes, AuthorizationDecision, DEPTH_MAX, EvalError, Expression, Result, Type,
    Val, Variables,
};
use super::{compare, evaluation_error, no_such_overload_error};

/// Evaluates CEL expressions on one input, with a shared cost budget.
pub(crate) struct Evaluator<'a> {
    /// The remaining cost budget.
    pub budget: u64,
    /// The admission policy's `variables`. Each is evaluated lazily, at most once.
    pub variables: Option<&'a Variables>,
    /// Answers the `check()` calls of the authorizer library.
    pub authorize: Option<&'a dyn Fn(AuthorizationAttributes) -> AuthorizationDecision>,
    /// The values of the global variables, followed by those of the enclosing comprehensions' variables.
    stack: Vec<Val<'a>>,
    /// By position in `stack`: the errors of `cel.bind` variables, which count only if they are read.
    failed_bindings: BTreeMap<usize, EvalError>,
    /// The arguments of the calls in progress.
    arguments: Vec<Val<'a>>,
    evaluated: BTreeMap<&'a str, Result<Val<'a>>>,
    meter: CostMeter,
    depth: usize,
}

impl<'a> Evaluator<'a> {
    pub(crate) fn new(globals: Vec<Val<'a>>, budget: u64) -> Self {
        Self {
            budget,
            variables: None,
            authorize: None,
            stack: globals,
            failed_bindings: BTreeMap::new(),
            arguments: Vec::new(),
            evaluated: BTreeMap::new(),
            meter: CostMeter::default(),
            depth: 0,
        }
    }

    /// Prepares for an expression that a namespace may have written. It stops as soon as it exceeds the
    /// budget, which otherwise is checked after it has run.
    pub(super) fn distrust(&mut self) {
        self.meter.is_untrusted = true;
        self.meter.withheld = super::CALL_COST_LIMIT.saturating_sub(self.budget);
    }

    /// Evaluates one expression and subtracts its cost from the budget.
    pub(crate) fn run(&mut self, expression: &'a Expression) -> Result<Val<'a>> {
        // A policy variable is evaluated in the middle of an expression, but has a cost of its own.
        let outer = std::mem::take(&mut self.meter.cost);
        let work = self.meter.work;
        let result = self.eval(&expression.root);

        let work = ((self.meter.work - work) / WORK_PER_COST).min(super::CALL_COST_LIMIT);
        let cost = std::mem::replace(&mut self.meter.cost, outer).max(work);
        let left = self.budget.checked_sub(cost);
        self.budget = left.unwrap_or(0);
        left.map_or(Err(EvalError::Budget), |_| result)
    }

    /// Returns the number of bytes that the evaluation has copied or compared so far.
    pub(crate) fn bytes_processed(&self) -> usize {
        self.meter.work as usize
    }

    fn eval(&mut self, node: &'a Node) -> Result<Val<'a>> {
        // The type checker limits the depth of one expression, but policy variables can refer to each
        // other.
        if self.depth > DEPTH_MAX {
            return Err(evaluation_error(super::parse::nesting_too_deep_message()));
        }

        // Literals and logical operators have no CEL cost but take CPU time, so count every node as work.
        self.meter.work += 4;
        self.depth += 1;
        let result = match &node.op {
            ExpressionKind::Constant(value) => Ok(Val::from_untyped_json(value)),
            ExpressionKind::Uint(number) => Ok(Val::Uint(*number)),
            ExpressionKind::Bytes(bytes) => self.charge_if_bytes(Val::Bytes(Rc::from(&**bytes))),
            ExpressionKind::Pattern(pattern) => Ok(Val::Pattern(pattern)),
            ExpressionKind::TypeName(name) => Ok(Val::Type(name)),
            ExpressionKind::Variables => Ok(Val::Variables),
            ExpressionKind::Global(at) => self.read_stack_variable(*at),
            ExpressionKind::Local(at) => self.read_stack_variable(self.stack.len() - 1 - at),
            ExpressionKind::Select(of, field, how) => {
                self.eval(of).and_then(|of| self.eval_field_selection(&of, field, *how))
            }
            ExpressionKind::Call { function, args, ambiguous } => match function.body {
                FunctionImplementation::Logic(decisive) => {
                    self.eval_logical_operator(args, decisive)
                }
                FunctionImplementation::Conditional => self.eval_conditional(args),
                FunctionImplementation::Or { unwrap } => self.eval_optional_or(args, unwrap),
                FunctionImplementation::Strict(_) | FunctionImplementation::Authorize => {
                    self.eval_call(function, args, *ambiguous)
                }
            },
            ExpressionKind::List(entries) => self.eval_list_literal(entries),
            ExpressionKind::Map(entries) => self.eval_map_literal(entries, &node.ty),
            ExpressionKind::Loop(it) if it.kind == ComprehensionKind::Bind => self.eval_bind(it),
            ExpressionKind::Loop(it) => {
                self.eval(&it.range).and_then(|range| self.eval_comprehension(it, &range))
            }
        };
        self.depth -= 1;
        result
    }

    fn read_stack_variable(&mut self, at: usize) -> Result<Val<'a>> {
        self.meter.charge(1)?;
        match self.failed_bindings.get(&at) {
            Some(error) => Err(error.clone()),
            None => Ok(self.stack[at].clone()),
        }
    }

    fn eval_bind(&mut self, it: &'a Comprehension) -> Result<Val<'a>> {
        let at = self.stack.len();
        let value = match self.eval(&it.range) {
            Err(error @ EvalError::Failed(_)) => {
                self.failed_bindings.insert(at, error);
                Val::Null
            }
            value => value?,
        };

        self.stack.push(value);
        let result = self.eval(&it.body);
        self.stack.pop();
        self.failed_bindings.remove(&at);
        result
    }

    /// Counts the size of a CEL `bytes` value against the cost limit. It is the only input type that is
    /// copied when it is read.
    fn charge_if_bytes(&mut self, value: Val<'a>) -> Result<Val<'a>> {
        if let Val::Bytes(bytes) = &value {
            self.meter.charge_bytes(bytes.len())?;
        }
        Ok(value)
    }

    fn eval_field_selection(
        &mut self,
        of: &Val<'a>,
        field: &'a str,
        how: FieldSelectionKind,
    ) -> Result<Val<'a>> {
        self.meter.charge(u64::from(how != FieldSelectionKind::Presence))?;

        let key = Val::Str(StringValue::Borrowed(field));
        let found = match of {
            Val::Variables => self.eval_composited_variable(field),
            Val::Optional(Some(inner)) => inner.get_or_default(&key),
            _ => of.get_or_default(&key),
        };

        let found = found?.map(|value| self.charge_if_bytes(value)).transpose()?;
        match (how, of) {
            (FieldSelectionKind::Presence, _) => Ok(found.is_some().into()),
            (FieldSelectionKind::Optional, _) | (_, Val::Optional(_)) => Val::optional(found),
            _ => found.ok_or_else(|| evaluation_error(format!("no such key: {field}"))),
        }
    }

    fn eval_composited_variable(&mut self, name: &'a str) -> Result<Option<Val<'a>>> {
        if let Some(result) = self.evaluated.get(name) {
            return result.clone().map(Some);
        }
        let Some(variable) = self.variables.and_then(|all| all.get(name)) else { return Ok(None) };

        let fails = |what: &str, cause: &str| {
            evaluation_error(format!("composited variable {name:?} fails to {what}: {cause}"))
        };
        let result = match variable {
            Ok(expression) => self.run(expression).map_err(|error| match error {
                EvalError::Failed(cause) => fails("evaluate", &cause),
                _ => error,
            }),
            Err(cause) => Err(fails("compile", cause)),
        };

        self.evaluated.insert(name, result.clone());
        result.map(Some)
    }

    /// Evaluates `&&` or `||`. If either operand is the short-circuit value `decisive`, an error in the
    /// other is ignored.
    fn eval_logical_operator(&mut self, args: &'a [Node], decisive: bool) -> Result<Val<'a>> {
        let mut error = None;
        for arg in args {
            let value = self.eval(arg);
            if self.short_circuits(value, decisive, &mut error)? {
                return Ok(decisive.into());
            }
        }
        error.map_or(Ok((!decisive).into()), Err)
    }

    fn short_circuits(
        &mut self,
        value: Result<Val>,
        decisive: bool,
        error: &mut Option<EvalError>,
    ) -> Result<bool> {
        match value.and_then(|value| value.try_as_bool()) {
            Err(EvalError::Failed(cause)) => {
                self.meter.charge_bytes(cause.len())?;
                error.get_or_insert(EvalError::Failed(cause));
                Ok(false)
            }
            value => Ok(value? == decisive),
        }
    }

    fn eval_conditional(&mut self, args: &'a [Node]) -> Result<Val<'a>> {
        let branch = if self.eval(&args[0])?.try_as_bool()? { 1 } else { 2 };
        self.eval(&args[branch])
    }

    fn eval_optional_or(&mut self, args: &'a [Node], unwrap: bool) -> Result<Val<'a>> {
        match self.eval(&args[0])? {
            Val::Optional(None) => self.eval(&args[1]),
            Val::Optional(Some(value)) if unwrap => Ok((*value).clone()),
            // As in cel-go, `or` and `orValue` return a non-optional receiver unchanged.
            first => Ok(first),
        }
    }

    fn eval_call(
        &mut self,
        function: &Function,
        args: &'a [Node],
        ambiguous: bool,
    ) -> Result<Val<'a>> {
        let start = self.arguments.len();
        for arg in args {
            let value = self.eval(arg).inspect_err(|_| self.arguments.truncate(start))?;
            self.arguments.push(value);
        }

        // cel-go turns `x in [constants]` into a set lookup, so its cost ignores the list's size.
        let lookup = function.cost == FunctionCostModel::In && args[1].as_constant().is_some();
        let result = self.invoke_function(function, start, ambiguous || lookup);
        self.arguments.truncate(start);
        result
    }

    fn invoke_function(
        &mut self,
        function: &Function,
        start: usize,
        ambiguous: bool,
    ) -> Result<Val<'a>> {
        let args = &self.arguments[start..];
        self.meter.charge_function_call(function.cost, args, ambiguous)?;

        let value = match (function.body, args, self.authorize) {
            (FunctionImplementation::Strict(body), ..) => body(args, &mut self.meter)?,
            (_, [Val::Access(access), Val::Str(verb)], Some(authorize)) => Val::Verdict(
                authorize(AuthorizationAttributes { verb: (**verb).into(), ..(**access).clone() })
                    .into(),
            ),
            _ => return Err(no_such_overload_error()),
        };

        if let Val::Str(StringValue::Shared(text)) = &value
            && Rc::strong_count(text) == 1
        {
            self.meter.charge_bytes(text.len())?;
        }
        self.charge_if_bytes(value)
    }

    fn eval_literal_element(&mut self, entry: &'a LiteralElement) -> Result<Option<Val<'a>>> {
        let value = self.eval(&entry.value)?;
        if entry.optional { value.try_as_optional() } else { Ok(Some(value)) }
    }

    fn eval_list_literal(&mut self, entries: &'a [LiteralElement]) -> Result<Val<'a>> {
        self.meter.charge(10).and(self.meter.charge_value_allocation(entries.len()))?;
        let mut items = Vec::with_capacity(entries.len());
        for entry in entries {
            items.extend(self.eval_literal_element(entry)?);
        }
        Val::list(items)
    }

    fn eval_map_literal(
        &mut self,
        entries: &'a [(Node, LiteralElement)],
        ty: &'a Type,
    ) -> Result<Val<'a>> {
        let constant =
            entries.iter().all(|(key, it)| key.as_constant().and(it.value.as_constant()).is_some());
        self.meter
            .charge(if constant { 0 } else { 30 })
            .and(self.meter.charge_value_allocation(16 + 2 * entries.len()))?;

        let mut map = BTreeMap::new();
        for (key, entry) in entries {
            let key = self.eval(key).and_then(MapKey::new)?;
            if let Some(value) = self.eval_literal_element(entry)? {
                map.insert(key, value);
            }
        }
        Val::map(map, ty)
    }

    fn eval_comprehension(&mut self, it: &'a Comprehension, range: &Val<'a>) -> Result<Val<'a>> {
        self.meter.charge(1)?;
        match it.kind {
            ComprehensionKind::All | ComprehensionKind::Exists => {
                self.eval_all_or_exists(it, range, it.kind == ComprehensionKind::Exists)
            }
            ComprehensionKind::OptMap | ComprehensionKind::OptFlatMap => {
                self.map_optional(it, range)
            }
            _ => self.collect_loop_results(it, range),
        }
    }

    fn map_optional(&mut self, it: &'a Comprehension, range: &Val<'a>) -> Result<Val<'a>> {
        let Some(value) = range.try_as_optional()? else { return Ok(Val::Optional(None)) };
        self.stack.push(value);
        let result = self.eval(&it.body);
        self.stack.pop();
        if it.kind == ComprehensionKind::OptMap { Val::optional(Some(result?)) } else { result }
    }

    /// Evaluates a comprehension's body for one element. Returns `None` if the filter excludes the
    /// element.
    fn eval_loop_iteration(
        &mut self,
        it: &'a Comprehension,
        range: &Val,
        entry: &(Val<'a>, Val<'a>),
    ) -> Result<Option<Val<'a>>> {
        self.meter.charge_bytes(if matches!(entry.1, Val::Bytes(_)) {
            entry.1.length_or_one()
        } else {
            8
        })?;

        let outer = self.stack.len();
        if it.two_variables || !range.is_list() {
            self.stack.push(entry.0.clone());
        }
        if it.two_variables || range.is_list() {
            self.stack.push(entry.1.clone());
        }

        let result = self.eval_filter_and_body(it);
        self.stack.truncate(outer);
        result
    }

    fn eval_filter_and_body(&mut self, it: &'a Comprehension) -> Result<Option<Val<'a>>> {
        if let Some(filter) = &it.filter
            && !self.eval(filter)?.try_as_bool()?
        {
            return Ok(None);
        }
        self.meter.charge(if it.kind == ComprehensionKind::ExistsOne {
            0
        } else {
            it.kind.macro_expansion_cost().1
        })?;
        self.eval(&it.body).map(Some)
    }

    fn eval_all_or_exists(
        &mut self,
        it: &'a Comprehension,
        range: &Val<'a>,
        decisive: bool,
    ) -> Result<Val<'a>> {
        let mut error = None;
        for entry in range.entries()? {
            let value = self
                .eval_loop_iteration(it, range, &entry?)
                .map(|value| value.unwrap_or(Val::Null));
            if self.short_circuits(value, decisive, &mut error)? {
                return Ok(decisive.into());
            }
        }
        error.map_or(Ok((!decisive).into()), Err)
    }

    fn collect_loop_results(&mut self, it: &'a Comprehension, range: &Val<'a>) -> Result<Val<'a>> {
        let mut results = Vec::new();
        for entry in range.entries()? {
            let entry = entry?;
            match self.eval_loop_iteration(it, range, &entry)? {
                Some(Val::Bool(false)) if it.kind == ComprehensionKind::ExistsOne => {}
                Some(value) if it.kind == ComprehensionKind::SortBy => {
                    results.push((value, entry.1))
                }
                Some(value) => results.push((entry.0, value)),
                None => {}
            }
        }
        build_loop_result(it.kind, results, &mut self.meter)
    }
}

/// Builds a comprehension's final value from the outputs of its iterations.
fn build_loop_result<'a>(
    kind: ComprehensionKind,
    results: Vec<(Val<'a>, Val<'a>)>,
    meter: &mut CostMeter,
) -> Result<Val<'a>> {
    let mut map = BTreeMap::new();
    match kind {
        ComprehensionKind::ExistsOne => {
            results.iter().try_for_each(|(_, value)| value.try_as_bool().map(drop))?;
            return Ok((results.len() == 1).into());
        }
        ComprehensionKind::SortBy => return compare::values_sorted_by_key(results),
        ComprehensionKind::Map => {
            map.extend(results.into_iter().map(|(key, value)| (MapKey(key), value)))
        }
        ComprehensionKind::MapEntry => {
            for (_, part) in results {
                if !part.is_map() {
                    return Err(no_such_overload_error());
                }
                meter.charge_value_allocation(2 * part.length_or_one())?;
                for entry in part.entries()? {
                    let (key, value) = entry?;
                    if map.insert(MapKey(key.clone()), value).is_some() {
                        let key = convert::convert_to_string(&key)?;
                        return Err(evaluation_error(format!(
                            "insert failed: key {key} already exists"
                        )));
                    }
                }
            }
        }
        _ => return Val::list(results.into_iter().map(|(_, value)| value).collect()),
    }
    Val::map(map, &DYN)
}
