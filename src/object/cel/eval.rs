//! Evaluates type-checked CEL expressions.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::library::{Body, Function, convert};
use super::meter::{Cost, Meter, WORK_PER_COST};
use super::tree::{Entry, Loop, LoopKind, Node, Op, Selection};
use super::types::DYN;
use super::value::{Key, Text};
use super::{Access, DEPTH_MAX, EvalError, Expression, Result, Type, Val, Variables, Verdict};
use super::{compare, failed, no_overload};

/// Evaluates CEL expressions on one input, with a shared cost budget.
pub(crate) struct Evaluator<'a> {
    /// The remaining cost budget.
    pub budget: u64,
    /// The admission policy's `variables`. Each is evaluated lazily, at most once.
    pub variables: Option<&'a Variables>,
    /// Answers the `check()` calls of the authorizer library.
    pub authorize: Option<&'a dyn Fn(Access) -> Verdict>,
    /// The values of the global variables, followed by those of the enclosing comprehensions' variables.
    stack: Vec<Val<'a>>,
    /// The arguments of the calls in progress.
    arguments: Vec<Val<'a>>,
    evaluated: BTreeMap<&'a str, Result<Val<'a>>>,
    meter: Meter,
    depth: usize,
}

impl<'a> Evaluator<'a> {
    pub(crate) fn new(globals: Vec<Val<'a>>, budget: u64) -> Self {
        Self {
            budget,
            variables: None,
            authorize: None,
            stack: globals,
            arguments: Vec::new(),
            evaluated: BTreeMap::new(),
            meter: Meter::default(),
            depth: 0,
        }
    }

    /// Evaluates one expression and subtracts its cost from the budget.
    pub(crate) fn run(&mut self, expression: &'a Expression) -> Result<Val<'a>> {
        let (outer, work) = (std::mem::take(&mut self.meter.cost), self.meter.work);
        let result = self.eval(&expression.root);
        let work = ((self.meter.work - work) / WORK_PER_COST).min(super::CALL_COST_LIMIT);
        let cost = std::mem::replace(&mut self.meter.cost, outer).max(work);
        let left = self.budget.checked_sub(cost);
        self.budget = left.unwrap_or(0);
        left.map_or(Err(EvalError::Budget), |_| result)
    }

    /// The bytes copied or compared so far.
    pub(crate) fn work(&self) -> usize {
        self.meter.work as usize
    }

    fn eval(&mut self, node: &'a Node) -> Result<Val<'a>> {
        // The type checker limits the depth of one expression, but policy variables can refer to each
        // other.
        if self.depth > DEPTH_MAX {
            return Err(failed(super::parse::too_deep()));
        }
        // Literals and logical operators have no CEL cost but take CPU time, so count every node as work.
        self.meter.work += 4;
        self.depth += 1;
        let result = match &node.op {
            Op::Constant(value) => Ok(Val::json(value)),
            Op::Uint(number) => Ok(Val::Uint(*number)),
            Op::Bytes(bytes) => self.charge_if_bytes(Val::Bytes(Rc::from(&**bytes))),
            Op::Pattern(pattern) => Ok(Val::Pattern(pattern)),
            Op::TypeName(name) => Ok(Val::Type(name)),
            Op::Variables => Ok(Val::Variables),
            Op::Global(at) => self.read(*at),
            Op::Local(at) => self.read(self.stack.len() - 1 - at),
            Op::Select(of, field, how) => {
                self.eval(of).and_then(|of| self.select(&of, field, *how))
            }
            Op::Call { function, args, ambiguous } => match function.body {
                Body::Logic(decisive) => self.logic(args, decisive),
                Body::Conditional => self.conditional(args),
                Body::Or { unwrap } => self.or(args, unwrap),
                Body::Strict(_) | Body::Authorize => self.call(function, args, *ambiguous),
            },
            Op::List(entries) => self.list(entries),
            Op::Map(entries) => self.map(entries, &node.ty),
            Op::Loop(it) => self.eval(&it.range).and_then(|range| self.comprehension(it, &range)),
        };
        self.depth -= 1;
        result
    }

    fn read(&mut self, at: usize) -> Result<Val<'a>> {
        self.meter.charge(1)?;
        Ok(self.stack[at].clone())
    }

    /// Charges the meter for a `bytes` value, the only input type that is copied when it is read.
    fn charge_if_bytes(&mut self, value: Val<'a>) -> Result<Val<'a>> {
        if let Val::Bytes(bytes) = &value {
            self.meter.bytes(bytes.len())?;
        }
        Ok(value)
    }

    fn select(&mut self, of: &Val<'a>, field: &'a str, how: Selection) -> Result<Val<'a>> {
        self.meter.charge(u64::from(how != Selection::Presence))?;
        let key = Val::Str(Text::Borrowed(field));
        let found = match of {
            Val::Variables => self.variable(field),
            Val::Optional(Some(inner)) => inner.get(&key),
            _ => of.get(&key),
        };
        let found = found?.map(|value| self.charge_if_bytes(value)).transpose()?;
        match (how, of) {
            (Selection::Presence, _) => Ok(found.is_some().into()),
            (Selection::Optional, _) | (_, Val::Optional(_)) => Val::optional(found),
            _ => found.ok_or_else(|| failed(format!("no such key: {field}"))),
        }
    }

    fn variable(&mut self, name: &'a str) -> Result<Option<Val<'a>>> {
        if let Some(result) = self.evaluated.get(name) {
            return result.clone().map(Some);
        }
        let Some(variable) = self.variables.and_then(|all| all.get(name)) else { return Ok(None) };
        let fails = |what: &str, cause: &str| {
            failed(format!("composited variable {name:?} fails to {what}: {cause}"))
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
    fn logic(&mut self, args: &'a [Node], decisive: bool) -> Result<Val<'a>> {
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
        match value.and_then(|value| value.bool()) {
            Err(EvalError::Failed(cause)) => {
                self.meter.bytes(cause.len())?;
                error.get_or_insert(EvalError::Failed(cause));
                Ok(false)
            }
            value => Ok(value? == decisive),
        }
    }

    fn conditional(&mut self, args: &'a [Node]) -> Result<Val<'a>> {
        let branch = if self.eval(&args[0])?.bool()? { 1 } else { 2 };
        self.eval(&args[branch])
    }

    fn or(&mut self, args: &'a [Node], unwrap: bool) -> Result<Val<'a>> {
        match self.eval(&args[0])? {
            Val::Optional(None) => self.eval(&args[1]),
            Val::Optional(Some(value)) if unwrap => Ok((*value).clone()),
            // As in cel-go, a non-optional value passes through.
            first => Ok(first),
        }
    }

    fn call(&mut self, function: &Function, args: &'a [Node], ambiguous: bool) -> Result<Val<'a>> {
        let start = self.arguments.len();
        for arg in args {
            let value = self.eval(arg).inspect_err(|_| self.arguments.truncate(start))?;
            self.arguments.push(value);
        }
        // cel-go turns `x in [constants]` into a set lookup.
        let lookup = function.cost == Cost::In && args[1].constant().is_some();
        let result = self.apply(function, start, ambiguous || lookup);
        self.arguments.truncate(start);
        result
    }

    fn apply(&mut self, function: &Function, start: usize, ambiguous: bool) -> Result<Val<'a>> {
        let args = &self.arguments[start..];
        self.meter.call(function.cost, args, ambiguous)?;
        let value = match (function.body, args, self.authorize) {
            (Body::Strict(body), ..) => body(args, &mut self.meter)?,
            (_, [Val::Access(access), Val::Str(verb)], Some(authorize)) => Val::Verdict(
                authorize(Access { verb: (**verb).into(), ..(**access).clone() }).into(),
            ),
            _ => return Err(no_overload()),
        };
        if let Val::Str(Text::Shared(text)) = &value
            && Rc::strong_count(text) == 1
        {
            self.meter.bytes(text.len())?;
        }
        self.charge_if_bytes(value)
    }

    fn entry(&mut self, entry: &'a Entry) -> Result<Option<Val<'a>>> {
        let value = self.eval(&entry.value)?;
        if entry.optional { value.option() } else { Ok(Some(value)) }
    }

    fn list(&mut self, entries: &'a [Entry]) -> Result<Val<'a>> {
        self.meter.charge(10).and(self.meter.values(entries.len()))?;
        let mut items = Vec::with_capacity(entries.len());
        for entry in entries {
            items.extend(self.entry(entry)?);
        }
        Val::list(items)
    }

    fn map(&mut self, entries: &'a [(Node, Entry)], ty: &'a Type) -> Result<Val<'a>> {
        let constant =
            entries.iter().all(|(key, it)| key.constant().and(it.value.constant()).is_some());
        self.meter
            .charge(if constant { 0 } else { 30 })
            .and(self.meter.values(16 + 2 * entries.len()))?;
        let mut map = BTreeMap::new();
        for (key, entry) in entries {
            let key = self.eval(key).and_then(Key::new)?;
            if let Some(value) = self.entry(entry)? {
                map.insert(key, value);
            }
        }
        Val::map(map, ty)
    }

    fn comprehension(&mut self, it: &'a Loop, range: &Val<'a>) -> Result<Val<'a>> {
        self.meter.charge(1)?;
        match it.kind {
            LoopKind::All | LoopKind::Exists => {
                self.quantify(it, range, it.kind == LoopKind::Exists)
            }
            LoopKind::OptMap | LoopKind::OptFlatMap => self.map_optional(it, range),
            _ => self.collect(it, range),
        }
    }

    fn map_optional(&mut self, it: &'a Loop, range: &Val<'a>) -> Result<Val<'a>> {
        let Some(value) = range.option()? else { return Ok(Val::Optional(None)) };
        self.stack.push(value);
        let result = self.eval(&it.body);
        self.stack.pop();
        if it.kind == LoopKind::OptMap { Val::optional(Some(result?)) } else { result }
    }

    /// Evaluates a comprehension's body for one element. Returns `None` if the filter excludes the
    /// element.
    fn iterate(
        &mut self,
        it: &'a Loop,
        range: &Val,
        entry: &(Val<'a>, Val<'a>),
    ) -> Result<Option<Val<'a>>> {
        self.meter.bytes(if matches!(entry.1, Val::Bytes(_)) { entry.1.weight() } else { 8 })?;
        let outer = self.stack.len();
        if it.two_variables || !range.is_list() {
            self.stack.push(entry.0.clone());
        }
        if it.two_variables || range.is_list() {
            self.stack.push(entry.1.clone());
        }
        let result = self.filtered(it);
        self.stack.truncate(outer);
        result
    }

    fn filtered(&mut self, it: &'a Loop) -> Result<Option<Val<'a>>> {
        if let Some(filter) = &it.filter
            && !self.eval(filter)?.bool()?
        {
            return Ok(None);
        }
        self.meter.charge(if it.kind == LoopKind::ExistsOne { 0 } else { it.kind.overhead().1 })?;
        self.eval(&it.body).map(Some)
    }

    fn quantify(&mut self, it: &'a Loop, range: &Val<'a>, decisive: bool) -> Result<Val<'a>> {
        let mut error = None;
        for entry in range.entries()? {
            let value = self.iterate(it, range, &entry?).map(|value| value.unwrap_or(Val::Null));
            if self.short_circuits(value, decisive, &mut error)? {
                return Ok(decisive.into());
            }
        }
        error.map_or(Ok((!decisive).into()), Err)
    }

    fn collect(&mut self, it: &'a Loop, range: &Val<'a>) -> Result<Val<'a>> {
        let mut results = Vec::new();
        for entry in range.entries()? {
            let entry = entry?;
            match self.iterate(it, range, &entry)? {
                Some(Val::Bool(false)) if it.kind == LoopKind::ExistsOne => {}
                Some(value) if it.kind == LoopKind::SortBy => results.push((value, entry.1)),
                Some(value) => results.push((entry.0, value)),
                None => {}
            }
        }
        build_loop_result(it.kind, results, &mut self.meter)
    }
}

/// Builds a comprehension's result from the key and result of each iteration.
fn build_loop_result<'a>(
    kind: LoopKind,
    results: Vec<(Val<'a>, Val<'a>)>,
    meter: &mut Meter,
) -> Result<Val<'a>> {
    let mut map = BTreeMap::new();
    match kind {
        LoopKind::ExistsOne => {
            results.iter().try_for_each(|(_, value)| value.bool().map(drop))?;
            return Ok((results.len() == 1).into());
        }
        LoopKind::SortBy => return compare::sorted(results),
        LoopKind::Map => map.extend(results.into_iter().map(|(key, value)| (Key(key), value))),
        LoopKind::MapEntry => {
            for (_, part) in results {
                if !part.is_map() {
                    return Err(no_overload());
                }
                meter.values(2 * part.weight())?;
                for entry in part.entries()? {
                    let (key, value) = entry?;
                    if map.insert(Key(key.clone()), value).is_some() {
                        let key = convert::string(&key)?;
                        return Err(failed(format!("insert failed: key {key} already exists")));
                    }
                }
            }
        }
        _ => return Val::list(results.into_iter().map(|(_, value)| value).collect()),
    }
    Val::map(map, &DYN)
}
