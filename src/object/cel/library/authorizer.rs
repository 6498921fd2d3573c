//! Authorization checks: `authorizer.group('').resource('pods').check('get').allowed()`.

use std::rc::Rc;

use super::{
    CostMeter, Function, FunctionCostModel, FunctionImplementation, Result, UNIT, Val,
    define_function_with_body, define_strict_function, evaluation_error, no_such_overload_error,
};
use crate::object::selector::{is_dns_label, is_dns_subdomain};

/// The type of `authorizer`.
pub(crate) const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
/// The type of `authorizer.requestResource`.
pub(crate) const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";

/// The attributes of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuthorizationAttributes {
    /// The namespace and name of the ServiceAccount to check, or `None` for the user who sent the
    /// request.
    pub service_account: Option<(String, String)>,
    pub verb: String,
    /// The non-resource URL path. Empty for a resource request.
    pub path: String,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub field_selector: String,
    pub label_selector: String,
}

/// The result of a CEL authorization check.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuthorizationDecision {
    pub allowed: bool,
    pub reason: String,
}

const NARROW: &str = ".ResourceCheck string > ResourceCheck";
const CHECK: &str = ".PathCheck string > Decision; .ResourceCheck string > Decision";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function(
        "serviceAccount",
        ".Authorizer string string > Authorizer",
        UNIT,
        service_account_authorizer,
    ),
    define_strict_function("path", ".Authorizer string > PathCheck", UNIT, |a, meter| {
        require_non_empty(&a[1], "path").and(with_attribute(a, meter, |it| &mut it.path))
    }),
    define_strict_function("group", ".Authorizer string > GroupCheck", UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.group)
    }),
    define_strict_function("resource", ".GroupCheck string > ResourceCheck", UNIT, |a, meter| {
        require_non_empty(&a[1], "resource").and(with_attribute(a, meter, |it| &mut it.resource))
    }),
    define_strict_function("subresource", NARROW, UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.subresource)
    }),
    define_strict_function("namespace", NARROW, UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.namespace)
    }),
    define_strict_function("name", NARROW, UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.name)
    }),
    define_strict_function("fieldSelector", NARROW, FunctionCostModel::Selector, |a, meter| {
        with_attribute(a, meter, |it| &mut it.field_selector)
    }),
    define_strict_function("labelSelector", NARROW, FunctionCostModel::Selector, |a, meter| {
        with_attribute(a, meter, |it| &mut it.label_selector)
    }),
    define_function_with_body(
        "check",
        CHECK,
        FunctionCostModel::Fixed(350_000),
        FunctionImplementation::Authorize,
    ),
    define_strict_function("allowed", ".Decision > bool", UNIT, |a, _| {
        Ok(as_authorization_decision(&a[0])?.allowed.into())
    }),
    define_strict_function("reason", ".Decision > string", UNIT, |a, _| {
        Ok(Val::string(&*as_authorization_decision(&a[0])?.reason))
    }),
    // `error()` is always empty, because authorizers work from in-memory state and cannot fail.
    define_strict_function("error", ".Decision > string", UNIT, |a, _| {
        as_authorization_decision(&a[0]).map(|_| Val::string(""))
    }),
    define_strict_function("errored", ".Decision > bool", UNIT, |a, _| {
        as_authorization_decision(&a[0]).map(|_| false.into())
    }),
];

fn require_non_empty(value: &Val, what: &str) -> Result<()> {
    match value.try_as_str()?.trim() {
        "" => Err(evaluation_error(format!("{what} must not be empty"))),
        _ => Ok(()),
    }
}

fn with_attribute<'a>(
    args: &[Val],
    meter: &mut CostMeter,
    field: fn(&mut AuthorizationAttributes) -> &mut String,
) -> Result<Val<'a>> {
    let Val::Access(access) = &args[0] else { return Err(no_such_overload_error()) };
    let mut it = (**access).clone();
    *field(&mut it) = args[1].try_as_str()?.to_owned();

    let texts = [&it.path, &it.group, &it.resource, &it.subresource, &it.namespace, &it.name];
    let texts = texts.into_iter().chain([&it.field_selector, &it.label_selector]);
    meter.charge_bytes(
        size_of::<AuthorizationAttributes>() + texts.map(String::len).sum::<usize>(),
    )?;
    Ok(Val::Access(Rc::new(it)))
}

fn service_account_authorizer<'a>(args: &[Val<'a>], _: &mut CostMeter) -> Result<Val<'a>> {
    let [Val::Access(_), Val::Str(namespace), Val::Str(name)] = args else {
        return Err(no_such_overload_error());
    };
    if !is_dns_subdomain(name) {
        return Err(evaluation_error("Invalid service account name"));
    }
    if !is_dns_label(namespace) {
        return Err(evaluation_error("Invalid service account namespace"));
    }

    let service_account = Some(((**namespace).to_owned(), (**name).to_owned()));
    Ok(Val::Access(Rc::new(AuthorizationAttributes {
        service_account,
        ..AuthorizationAttributes::default()
    })))
}

fn as_authorization_decision<'v>(value: &'v Val) -> Result<&'v AuthorizationDecision> {
    let Val::Verdict(verdict) = value else { return Err(no_such_overload_error()) };
    Ok(verdict)
}
