//! The static cost estimate of a CRD rule.
//!
//! It decides whether a CRD is accepted, so it follows cel-go's `checker/cost.go` even where that
//! is imprecise: a better estimate would reject CRDs that upstream accepts.

use super::Type;
use super::library::Function;
use super::meter::{Cost, regex_cost, traversal};
use super::tree::{Loop, LoopKind, Node, Op, Selection};
use crate::object::Value;

/// The schema node that a value was read from, which gives its maximum size.
#[derive(Clone, Copy, Default)]
enum Origin<'a> {
    /// A value that the expression computed. Upstream estimates the size of its fields and items as if it
    /// were `self`.
    #[default]
    Computed,
    At(&'a Type),
    Unknown,
}

#[derive(Clone, Copy, Default)]
struct Estimate<'a> {
    cost: u64,
    size: Option<u64>,
    /// The size of the items or values of a computed collection.
    item_size: Option<u64>,
    origin: Origin<'a>,
}

impl Estimate<'_> {
    fn new(cost: u64, size: Option<u64>) -> Self {
        Self { cost, size, ..Self::default() }
    }

    fn size(&self) -> u64 {
        self.size.unwrap_or(u64::MAX)
    }
}

impl Origin<'_> {
    fn size(self) -> Option<u64> {
        let Self::At(ty) = self else { return None };
        Some(ty.max_size())
    }
}

enum Step<'a> {
    Field(&'a str),
    Key,
    Item,
}

struct Estimator<'a> {
    root: &'a Type,
    locals: Vec<Estimate<'a>>,
}

pub(super) fn cost(node: &Node, self_type: &Type) -> u64 {
    Estimator { root: self_type, locals: Vec::new() }.node(node).cost
}

fn sum(costs: impl IntoIterator<Item = u64>) -> u64 {
    costs.into_iter().fold(0, u64::saturating_add)
}

fn is_scalar(ty: &Type) -> bool {
    match ty {
        Type::Optional(inner) => is_scalar(inner),
        Type::Bool | Type::Int | Type::Uint | Type::Double => true,
        _ => matches!(ty, Type::Duration | Type::Timestamp { .. }),
    }
}

fn may_be_text(ty: &Type) -> bool {
    ty.is_unknown() || matches!(ty, Type::String(_) | Type::Bytes(_))
}

fn constant<'a>(value: &Value) -> Estimate<'a> {
    match value {
        Value::String(text) => Estimate::new(0, Some(text.chars().count() as u64)),
        Value::Array(items) => collection(10, &items.iter().map(constant).collect::<Vec<_>>()),
        _ => Estimate::new(0, Some(1)),
    }
}

fn collection<'a>(base: u64, items: &[Estimate]) -> Estimate<'a> {
    let cost = sum(items.iter().map(|item| item.cost)).saturating_add(base);
    let item_size = items.iter().map(Estimate::size).max().or(Some(0));
    Estimate { item_size, ..Estimate::new(cost, Some(items.len() as u64)) }
}

impl<'a> Estimator<'a> {
    fn step(&self, from: Origin<'a>, step: Step) -> Origin<'a> {
        match (from, step) {
            (Origin::Computed, _) => Origin::At(self.root),
            (Origin::At(Type::Object(object)), Step::Field(name)) => {
                object.field(name).map_or(Origin::Unknown, |(_, ty)| Origin::At(ty))
            }
            (Origin::At(Type::List(list)), Step::Item) => Origin::At(&list.item),
            (Origin::At(Type::Map(map)), Step::Item) => Origin::At(&map.value),
            (Origin::At(Type::Map(map)), Step::Key) => Origin::At(&map.key),
            _ => Origin::Unknown,
        }
    }

    fn nodes(&mut self, nodes: &mut dyn Iterator<Item = &Node>) -> Vec<Estimate<'a>> {
        let mut estimates = Vec::new();
        for node in nodes {
            estimates.push(self.node(node));
        }
        estimates
    }

    fn node(&mut self, node: &Node) -> Estimate<'a> {
        let mut it = match &node.op {
            Op::Constant(value) => constant(value),
            Op::Uint(_) => Estimate::new(0, Some(1)),
            Op::Bytes(bytes) => Estimate::new(0, Some(bytes.len() as u64)),
            Op::Pattern(pattern) => Estimate::new(0, Some(pattern.source.chars().count() as u64)),
            Op::Global(_) | Op::TypeName(_) | Op::Variables => {
                Estimate { origin: Origin::At(self.root), ..Estimate::new(1, None) }
            }
            Op::Local(at) => self.locals[self.locals.len() - 1 - at],
            Op::Select(of, field, how) => {
                let from = self.node(of);
                let (cost, origin) = match how {
                    Selection::Presence => (0, Origin::Computed),
                    Selection::Optional => (1, Origin::Computed),
                    Selection::Value => (
                        u64::from(matches!(of.ty, Type::Map(_) | Type::Object(_))),
                        self.step(from.origin, Step::Field(field)),
                    ),
                };
                Estimate { origin, ..Estimate::new(from.cost.saturating_add(cost), None) }
            }
            Op::List(items) => collection(10, &self.nodes(&mut items.iter().map(|it| &it.value))),
            Op::Map(entries) => {
                let keys = collection(30, &self.nodes(&mut entries.iter().map(|it| &it.0)));
                collection(keys.cost, &self.nodes(&mut entries.iter().map(|it| &it.1.value)))
            }
            Op::Call { function, args, ambiguous: true } if function.cost == Cost::Regex => {
                Estimate::new(collection(1, &self.nodes(&mut args.iter())).cost, None)
            }
            Op::Call { function, args, .. } => {
                let estimates = self.nodes(&mut args.iter());
                self.call(function, args, &estimates)
            }
            Op::Loop(it) => self.comprehension(it),
        };
        it.size = it.size.or(it.origin.size()).or(is_scalar(&node.ty).then_some(1));
        it
    }

    fn comprehension(&mut self, it: &Loop) -> Estimate<'a> {
        let range = self.node(&it.range);
        let (once, each) = it.kind.overhead();
        let outer = self.locals.len();
        if matches!(it.kind, LoopKind::OptMap | LoopKind::OptFlatMap) {
            self.locals.push(Estimate::new(1, None));
            let body = self.node(&it.body);
            self.locals.pop();
            return Estimate::new(sum([range.cost, range.cost, once, body.cost]), None);
        }
        let is_list = matches!(it.range.ty, Type::List(_));
        for (step, bound) in [(Step::Key, !is_list), (Step::Item, is_list)] {
            if bound || it.two_variables {
                let origin = self.step(range.origin, step);
                self.locals.push(Estimate { origin, ..Estimate::new(1, origin.size()) });
            }
        }
        let filter = it.filter.as_ref().map_or(0, |filter| self.node(filter).cost);
        let body = self.node(&it.body);
        self.locals.truncate(outer);
        let cost =
            sum([range.cost, once, range.size().saturating_mul(sum([each, filter, body.cost]))]);
        match it.kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => Estimate::new(cost, Some(1)),
            LoopKind::List => {
                Estimate { item_size: Some(body.size()), ..Estimate::new(cost, range.size) }
            }
            LoopKind::SortBy => {
                Estimate::new(sum([cost, Cost::Sort.of(range.size(), 0)]), range.size)
            }
            _ => Estimate::new(cost, range.size),
        }
    }

    fn call(&self, function: &Function, nodes: &[Node], args: &[Estimate<'a>]) -> Estimate<'a> {
        let mut it = match (function.name, args) {
            ("_?_:_", [test, yes, no]) => {
                let cost = test.cost.saturating_add(yes.cost.max(no.cost));
                let item_size = yes.item_size.zip(no.item_size).map(|(a, b)| a.max(b));
                return Estimate {
                    item_size,
                    ..Estimate::new(cost, Some(yes.size().max(no.size())))
                };
            }
            ("_[_]", [of, _]) if !matches!(nodes[0].ty, Type::Optional(_)) => Estimate {
                origin: self.step(of.origin, Step::Item),
                ..Estimate::new(1, of.item_size)
            },
            ("dyn", [of]) => Estimate { cost: 1, origin: Origin::Computed, ..*of },
            (_, []) => Estimate::new(1, None),
            _ => {
                let size = self.result_size(function.name, nodes, args);
                Estimate::new(self.call_cost(function.cost, nodes, args, size), size)
            }
        };
        if let ("_+_", [a, b]) = (function.name, args) {
            it.item_size = a.item_size.zip(b.item_size).map(|(a, b)| a.max(b));
        }
        it.cost = sum(args.iter().map(|arg| arg.cost)).saturating_add(it.cost);
        it
    }

    /// Returns the maximum size of a list's items according to the schema.
    fn declared_item_size(&self, list: &Estimate<'a>) -> u64 {
        match list.origin {
            Origin::Computed => u64::MAX,
            origin => self.step(origin, Step::Item).size().unwrap_or(u64::MAX),
        }
    }

    fn call_cost(
        &self,
        cost: Cost,
        nodes: &[Node],
        args: &[Estimate<'a>],
        result: Option<u64>,
    ) -> u64 {
        let (first, second) = (args[0].size(), args.get(1).map_or(0, Estimate::size));
        let all_text = nodes.iter().all(|node| may_be_text(&node.ty));
        match (cost, &nodes[0].ty) {
            (Cost::Equal, Type::Opaque(name)) if *name != "type" => 1,
            (Cost::Order | Cost::Add, _) if !all_text => 1,
            (Cost::Scan, ty) if !may_be_text(ty) => 1,
            (Cost::Convert, _) if result.is_none() => 1,
            (Cost::In, _) if matches!(nodes[1].ty, Type::Map(_)) => 1,
            (Cost::Network, _) if !may_be_text(&nodes[1].ty) => 4,
            (Cost::Search, Type::List(list)) => match list.item {
                Type::String(_) | Type::Bytes(_) => {
                    first.saturating_mul(1 + traversal(self.declared_item_size(&args[0])))
                }
                _ => first,
            },
            (Cost::Search, _) => traversal(first),
            (Cost::Join, _) => traversal(result.unwrap_or(0)),
            (Cost::Build, _) => result.unwrap_or(first).saturating_add(11),
            (Cost::Validate, _) => regex_cost(second.saturating_sub(1), 128),
            _ => cost.of(first, second),
        }
    }

    fn result_size(&self, function: &str, nodes: &[Node], args: &[Estimate<'a>]) -> Option<u64> {
        let (first, second) = (args[0].size(), args.get(1).map_or(0, Estimate::size));
        let number = |at: usize| nodes.get(at)?.constant()?.as_u64();
        Some(match (function, &nodes[0].ty) {
            ("_+_", _) if !nodes.iter().any(|node| is_scalar(&node.ty)) => {
                first.saturating_add(second)
            }
            (
                "url" | "lowerAscii" | "upperAscii" | "substring" | "trim" | "find" | "findAll",
                _,
            )
            | ("sort" | "distinct" | "reverse" | "flatten", _)
            | ("string", Type::Bytes(_) | Type::Dyn(_)) => first,
            ("bytes", Type::String(_) | Type::Dyn(_)) => first.saturating_mul(4),
            ("strings.quote", _) => first.saturating_add(1).saturating_mul(2),
            ("split", _) => number(2).unwrap_or(first),
            ("lists.range", _) => number(0).unwrap_or(u64::MAX),
            ("slice", _) => number(2).unwrap_or(first).saturating_sub(number(1).unwrap_or(0)),
            ("join", ty) => {
                let item = if ty.is_unknown() { 0 } else { self.declared_item_size(&args[0]) };
                sum([first.saturating_mul(item), first.saturating_sub(1).saturating_mul(second)])
            }
            ("replace", _) => match (nodes[1].constant().map_or(0, |_| second), args[2].size()) {
                (0, new) => first.saturating_add(1).saturating_mul(new).saturating_add(first),
                (old, new) if new <= old => first,
                (old, new) => first.div_ceil(old).saturating_mul(new),
            },
            _ => return None,
        })
    }
}
