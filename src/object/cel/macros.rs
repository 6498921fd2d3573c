//! Type-checks CEL macros: `has`, `.?` and the comprehensions.

use ::cel::common::ast::{CallExpr, Expr, IdedExpr, LiteralValue};

use super::Type;
use super::check::Checker;
use super::tree::{Loop, LoopKind, Node, Op, Selection};

/// Returns the comprehension kind of a macro and its number of iteration variables.
fn loop_shape(name: &str, args: usize) -> Option<(LoopKind, usize)> {
    Some(match (name, args) {
        ("all", 2 | 3) => (LoopKind::All, args - 1),
        ("exists", 2 | 3) => (LoopKind::Exists, args - 1),
        ("exists_one", 2 | 3) | ("existsOne", 3) => (LoopKind::ExistsOne, args - 1),
        ("map", 2 | 3) | ("filter", 2) => (LoopKind::List, 1),
        ("transformList", 3 | 4) => (LoopKind::List, 2),
        ("transformMap", 3 | 4) => (LoopKind::Map, 2),
        ("transformMapEntry", 3 | 4) => (LoopKind::MapEntry, 2),
        ("sortBy", 2) => (LoopKind::SortBy, 1),
        ("optMap", 2) => (LoopKind::OptMap, 1),
        ("optFlatMap", 2) => (LoopKind::OptFlatMap, 1),
        _ => return None,
    })
}

impl<'a> Checker<'a> {
    /// Expands a macro call. Returns `None` if the call is not a macro.
    pub(super) fn expand(&mut self, id: u64, call: &'a CallExpr) -> Option<Node> {
        Some(match (call.func_name.as_str(), &call.target, &call.args[..]) {
            ("has", None, [arg]) => match &arg.expr {
                Expr::Select(it) => self.select(id, &it.operand, &it.field, Selection::Presence),
                _ => self.error(arg.id, "invalid argument to has() macro"),
            },
            ("_?._", None, [of, field]) => {
                let Expr::Literal(LiteralValue::String(name)) = &field.expr else { return None };
                self.select(of.id, of, name.inner(), Selection::Optional)
            }
            (name, Some(range), args) => {
                let (kind, variables) = loop_shape(name, args.len())?;
                let (filter, body) = match &args[variables..] {
                    [filter] if name == "filter" => (Some(filter), &args[0]),
                    [filter, body] => (Some(filter), body),
                    _ => (None, &args[variables]),
                };
                self.comprehension(kind, range, &args[..variables], filter, body)
            }
            _ => return None,
        })
    }

    fn comprehension(
        &mut self,
        kind: LoopKind,
        range: &'a IdedExpr,
        variables: &'a [IdedExpr],
        filter: Option<&'a IdedExpr>,
        body: &'a IdedExpr,
    ) -> Node {
        let (range_id, range) = (range.id, self.node(range));
        let outer = self.locals.len();
        let key = self.bind(kind, range_id, &range.ty, variables);
        let filter = filter.map(|ast| {
            let node = self.node(ast);
            self.expect(ast.id, &Type::Bool, &node.ty);
            node
        });
        let (body_id, body) = (body.id, self.node(body));
        self.locals.truncate(outer);
        let it = Box::new(Loop { kind, range, two_variables: variables.len() == 2, filter, body });
        Node { ty: self.result_type(&it, key, body_id), op: Op::Loop(it) }
    }

    /// Declares the loop's variables and returns the type of the first.
    fn bind(&mut self, kind: LoopKind, id: u64, range: &Type, variables: &'a [IdedExpr]) -> Type {
        let types = match range {
            _ if matches!(kind, LoopKind::OptMap | LoopKind::OptFlatMap) => {
                [self.unwrapped(id, range), Type::DYN]
            }
            Type::List(list) if variables.len() == 2 => [Type::Int, list.item.clone()],
            Type::List(list) => [list.item.clone(), Type::DYN],
            Type::Map(map) => [map.key.clone(), map.value.clone()],
            _ if range.is_unknown() => [Type::DYN, Type::DYN],
            _ => {
                self.error(id, format!("expression of type '{range}' cannot be range of a comprehension (must be list, map, or dynamic)"));
                [Type::Error, Type::Error]
            }
        };
        for (at, variable) in variables.iter().enumerate() {
            let Expr::Ident(name) = &variable.expr else {
                self.error(variable.id, "argument must be a simple name");
                continue;
            };
            if at == 1 && variable.expr == variables[0].expr {
                self.error(variable.id, format!("duplicate variable name: {name}"));
            }
            self.locals.push((name, types[at].clone()));
        }
        types[0].clone()
    }

    fn result_type(&mut self, it: &Loop, key: Type, body_id: u64) -> Type {
        let body = it.body.ty.clone();
        let (expected, result) = match it.kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => (Type::Bool, Type::Bool),
            LoopKind::List => (Type::DYN, body.list()),
            LoopKind::Map => (Type::DYN, Type::map(key, body)),
            LoopKind::MapEntry => (Type::map(Type::DYN, Type::DYN), body),
            LoopKind::SortBy => (Type::DYN, key.list()),
            LoopKind::OptMap => (Type::DYN, body.optional()),
            LoopKind::OptFlatMap => (Type::DYN.optional(), body),
        };
        self.expect(body_id, &expected, &it.body.ty);
        result
    }
}
