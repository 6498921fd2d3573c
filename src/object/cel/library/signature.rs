//! Function signatures and overload resolution.
//!
//! Overloads are separated by `;`. Each lists its argument types and, after `>`, its result. A
//! leading `.` makes the first argument the receiver. `[A]` is a list, `{A:B}` a map and `?A` an
//! optional; `A` and `B` are type parameters. An overload with `ORD`, `NUM` or `SUM` stands for one
//! overload per ordered, numeric or summable type.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::Function;
use crate::object::cel::Type;
use crate::object::cel::tree::Node;

const FAMILIES: [(&str, &str); 3] = [
    ("ORD", "bool int uint double string bytes duration timestamp"),
    ("NUM", "int uint double"),
    ("SUM", "int uint double duration"),
];

const OPAQUE: &str = "type net.IP net.CIDR kubernetes.URL kubernetes.Quantity kubernetes.Semver \
    kubernetes.NamedFormat kubernetes.authorization.Authorizer kubernetes.authorization.PathCheck \
    kubernetes.authorization.GroupCheck kubernetes.authorization.ResourceCheck \
    kubernetes.authorization.Decision";

struct Overload {
    member: bool,
    args: Vec<Type>,
    result: Type,
}

static OVERLOADS: LazyLock<HashMap<&str, Vec<Overload>>> = LazyLock::new(|| {
    super::all_functions().map(|it| (it.name, parse_overloads(it.signatures))).collect()
});

fn parse_overloads(signatures: &str) -> Vec<Overload> {
    signatures.split(';').flat_map(expand_family).map(|text| parse_overload(&text)).collect()
}

/// Returns one signature for each type of the family, such as `NUM`, that `text` mentions.
fn expand_family(text: &str) -> Vec<String> {
    match FAMILIES.iter().find(|(family, _)| text.contains(family)) {
        Some((family, types)) => types.split(' ').map(|ty| text.replace(family, ty)).collect(),
        None => vec![text.to_owned()],
    }
}

fn parse_overload(text: &str) -> Overload {
    let (args, result) = text.trim().split_once('>').expect("a signature has a result");
    Overload {
        member: args.starts_with('.'),
        args: args.trim_start_matches('.').split_whitespace().map(parse).collect(),
        result: parse(result.trim()),
    }
}

fn parse(text: &str) -> Type {
    let inner = || &text[1..text.len() - 1];
    match text {
        "A" => Type::Parameter(0),
        "B" => Type::Parameter(1),
        "dyn" => Type::DYN,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::STRING,
        "bytes" => Type::BYTES,
        "duration" => Type::Duration,
        "timestamp" => Type::TIMESTAMP,
        _ if text.starts_with('?') => parse(&text[1..]).optional(),
        _ if text.starts_with('[') => parse(inner()).list(),
        _ if text.starts_with('{') => {
            let (key, value) = inner().split_once(':').expect("a map type has a key");
            Type::map(parse(key), parse(value))
        }
        _ => {
            let name = OPAQUE.split(' ').find(|name| name.rsplit('.').next() == Some(text));
            Type::Opaque(name.expect("signatures name known types"))
        }
    }
}

/// Resolves the overload of a call. Returns the result type, and whether several overloads match the
/// argument types.
pub(in crate::object::cel) fn resolve_overload(
    function: &Function,
    member: bool,
    args: &[Node],
) -> Option<(Type, bool)> {
    let mut results = OVERLOADS[function.name].iter().filter_map(|overload| {
        let mut bound = [Type::Free, Type::Free];
        let fits = overload.member == member
            && overload.args.len() == args.len()
            && overload
                .args
                .iter()
                .zip(args)
                .all(|(wanted, arg)| bind_type_parameters(wanted, &arg.ty, &mut bound));
        fits.then(|| substitute_type_parameters(&overload.result, &bound))
    });

    let first = results.next()?;
    Some(results.fold((first, false), |(ty, _), other| {
        (if !ty.is_unknown() && ty.is_same_type(&other) { ty } else { Type::DYN }, true)
    }))
}

fn bind_type_parameters(wanted: &Type, found: &Type, bound: &mut [Type; 2]) -> bool {
    match (wanted, found) {
        (Type::Parameter(at), _) => {
            bound[*at].common_supertype(found).map(|ty| bound[*at] = ty).is_some()
        }
        (Type::List(a), Type::List(b)) => bind_type_parameters(&a.item, &b.item, bound),
        (Type::Map(a), Type::Map(b)) => {
            bind_type_parameters(&a.key, &b.key, bound)
                && bind_type_parameters(&a.value, &b.value, bound)
        }
        (Type::Optional(a), Type::Optional(b)) => bind_type_parameters(a, b, bound),
        _ => wanted.common_supertype(found).is_some(),
    }
}

fn substitute_type_parameters(ty: &Type, bound: &[Type; 2]) -> Type {
    match ty {
        Type::Parameter(at) => bound[*at].clone(),
        Type::List(list) => substitute_type_parameters(&list.item, bound).list(),
        Type::Optional(inner) => substitute_type_parameters(inner, bound).optional(),
        _ => ty.clone(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_signature_parses_and_every_name_is_unique() {
        assert_eq!(super::OVERLOADS.len(), crate::object::cel::library::all_functions().count());
    }
}
