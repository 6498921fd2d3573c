//! Type-checks CEL macros: `has`, `.?`, `cel.bind` and the comprehensions.

use ::cel::common::ast::{CallExpr, Expr, IdedExpr, LiteralValue};

use super::Type;
use super::check::TypeChecker;
use super::tree::{Comprehension, ComprehensionKind, ExpressionKind, FieldSelectionKind, Node};

/// Returns the comprehension kind of a macro and its number of iteration variables.
fn macro_kind_and_arity(name: &str, args: usize) -> Option<(ComprehensionKind, usize)> {
    Some(match (name, args) {
        ("all", 2 | 3) => (ComprehensionKind::All, args - 1),
        ("exists", 2 | 3) => (ComprehensionKind::Exists, args - 1),
        ("exists_one", 2 | 3) | ("existsOne", 3) => (ComprehensionKind::ExistsOne, args - 1),
        ("map", 2 | 3) | ("filter", 2) => (ComprehensionKind::List, 1),
        ("transformList", 3 | 4) => (ComprehensionKind::List, 2),
        ("transformMap", 3 | 4) => (ComprehensionKind::Map, 2),
        ("transformMapEntry", 3 | 4) => (ComprehensionKind::MapEntry, 2),
        ("sortBy", 2) => (ComprehensionKind::SortBy, 1),
        ("optMap", 2) => (ComprehensionKind::OptMap, 1),
        ("optFlatMap", 2) => (ComprehensionKind::OptFlatMap, 1),
        _ => return None,
    })
}

impl<'a> TypeChecker<'a> {
    /// Expands a macro call. Returns `None` if the call is not a macro.
    pub(super) fn expand(&mut self, id: u64, call: &'a CallExpr) -> Option<Node> {
        Some(match (call.func_name.as_str(), &call.target, &call.args[..]) {
            ("has", None, [arg]) => match &arg.expr {
                Expr::Select(it) => self.check_field_selection(
                    id,
                    &it.operand,
                    &it.field,
                    FieldSelectionKind::Presence,
                ),
                _ => self.report_error(arg.id, "invalid argument to has() macro"),
            },
            ("_?._", None, [of, field]) => {
                let Expr::Literal(LiteralValue::String(name)) = &field.expr else { return None };
                self.check_field_selection(of.id, of, name.inner(), FieldSelectionKind::Optional)
            }
            ("bind", Some(target), [_, value, body])
                if matches!(&target.expr, Expr::Ident(name) if name == "cel")
                    && self.env.has_bind_macro() =>
            {
                let variable = &call.args[..1];
                self.check_comprehension(ComprehensionKind::Bind, value, variable, None, body)
            }
            (name, Some(range), args) => {
                let (kind, variables) = macro_kind_and_arity(name, args.len())?;
                let (filter, body) = match &args[variables..] {
                    [filter] if name == "filter" => (Some(filter), &args[0]),
                    [filter, body] => (Some(filter), body),
                    _ => (None, &args[variables]),
                };
                self.check_comprehension(kind, range, &args[..variables], filter, body)
            }
            _ => return None,
        })
    }

    fn check_comprehension(
        &mut self,
        kind: ComprehensionKind,
        range: &'a IdedExpr,
        variables: &'a [IdedExpr],
        filter: Option<&'a IdedExpr>,
        body: &'a IdedExpr,
    ) -> Node {
        let range_id = range.id;
        let range = self.check_expression(range);

        let outer = self.locals.len();
        let key = self.declare_loop_variables(kind, range_id, &range.ty, variables);
        let filter = filter.map(|ast| {
            let node = self.check_expression(ast);
            self.require_compatible_type(ast.id, &Type::Bool, &node.ty);
            node
        });
        let body_id = body.id;
        let body = self.check_expression(body);
        self.locals.truncate(outer);

        let it = Box::new(Comprehension {
            kind,
            range,
            two_variables: variables.len() == 2,
            filter,
            body,
        });
        Node { ty: self.result_type(&it, key, body_id), op: ExpressionKind::Loop(it) }
    }

    /// Declares a comprehension's iteration variables and returns the type of the first.
    fn declare_loop_variables(
        &mut self,
        kind: ComprehensionKind,
        id: u64,
        range: &Type,
        variables: &'a [IdedExpr],
    ) -> Type {
        let types = match range {
            _ if kind == ComprehensionKind::Bind => [range.clone(), Type::DYN],
            _ if matches!(kind, ComprehensionKind::OptMap | ComprehensionKind::OptFlatMap) => {
                [self.optional_inner_type(id, range), Type::DYN]
            }
            Type::List(list) if variables.len() == 2 => [Type::Int, list.item.clone()],
            Type::List(list) => [list.item.clone(), Type::DYN],
            Type::Map(map) => [map.key.clone(), map.value.clone()],
            _ if range.is_unknown() => [Type::DYN, Type::DYN],
            _ => {
                self.report_error(id, format!("expression of type '{range}' cannot be range of a comprehension (must be list, map, or dynamic)"));
                [Type::Error, Type::Error]
            }
        };

        for (at, variable) in variables.iter().enumerate() {
            let Expr::Ident(name) = &variable.expr else {
                self.report_error(variable.id, "argument must be a simple name");
                continue;
            };
            if at == 1 && variable.expr == variables[0].expr {
                self.report_error(variable.id, format!("duplicate variable name: {name}"));
            }
            self.locals.push((name, types[at].clone()));
        }
        types[0].clone()
    }

    fn result_type(&mut self, it: &Comprehension, key: Type, body_id: u64) -> Type {
        let body = it.body.ty.clone();
        let (expected, result) = match it.kind {
            ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne => {
                (Type::Bool, Type::Bool)
            }
            ComprehensionKind::List => (Type::DYN, body.list()),
            ComprehensionKind::Map => (Type::DYN, Type::map(key, body)),
            ComprehensionKind::MapEntry => (Type::map(Type::DYN, Type::DYN), body),
            ComprehensionKind::SortBy => (Type::DYN, key.list()),
            ComprehensionKind::OptMap => (Type::DYN, body.optional()),
            ComprehensionKind::OptFlatMap => (Type::DYN.optional(), body),
            ComprehensionKind::Bind => (Type::DYN, body),
        };

        self.require_compatible_type(body_id, &expected, &it.body.ty);
        result
    }
}
