//! Authorization checks: `authorizer.group('').resource('pods').check('get').allowed()`.

use std::rc::Rc;

use super::{
    Body, Cost, Function, Meter, Result, UNIT, Val, failed, function, no_overload, special,
};
use crate::object::selector::{is_dns_label, is_dns_subdomain};

/// The type of `authorizer`.
pub(crate) const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
/// The type of `authorizer.requestResource`.
pub(crate) const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";

/// The attributes of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Access {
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

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verdict {
    pub allowed: bool,
    pub reason: String,
}

const NARROW: &str = ".ResourceCheck string > ResourceCheck";
const CHECK: &str = ".PathCheck string > Decision; .ResourceCheck string > Decision";

pub(super) const FUNCTIONS: &[Function] = &[
    function("serviceAccount", ".Authorizer string string > Authorizer", UNIT, service_account),
    function("path", ".Authorizer string > PathCheck", UNIT, |a, meter| {
        required(&a[1], "path").and(with_attribute(a, meter, |it| &mut it.path))
    }),
    function("group", ".Authorizer string > GroupCheck", UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.group)
    }),
    function("resource", ".GroupCheck string > ResourceCheck", UNIT, |a, meter| {
        required(&a[1], "resource").and(with_attribute(a, meter, |it| &mut it.resource))
    }),
    function("subresource", NARROW, UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.subresource)
    }),
    function("namespace", NARROW, UNIT, |a, meter| {
        with_attribute(a, meter, |it| &mut it.namespace)
    }),
    function("name", NARROW, UNIT, |a, meter| with_attribute(a, meter, |it| &mut it.name)),
    function("fieldSelector", NARROW, Cost::Selector, |a, meter| {
        with_attribute(a, meter, |it| &mut it.field_selector)
    }),
    function("labelSelector", NARROW, Cost::Selector, |a, meter| {
        with_attribute(a, meter, |it| &mut it.label_selector)
    }),
    special("check", CHECK, Cost::Fixed(350_000), Body::Authorize),
    function("allowed", ".Decision > bool", UNIT, |a, _| Ok(verdict(&a[0])?.allowed.into())),
    function("reason", ".Decision > string", UNIT, |a, _| {
        Ok(Val::string(&*verdict(&a[0])?.reason))
    }),
    // Authorizers work from in-memory state and cannot fail.
    function("error", ".Decision > string", UNIT, |a, _| verdict(&a[0]).map(|_| Val::string(""))),
    function("errored", ".Decision > bool", UNIT, |a, _| verdict(&a[0]).map(|_| false.into())),
];

fn required(value: &Val, what: &str) -> Result<()> {
    match value.text()?.trim() {
        "" => Err(failed(format!("{what} must not be empty"))),
        _ => Ok(()),
    }
}

fn with_attribute<'a>(
    args: &[Val],
    meter: &mut Meter,
    field: fn(&mut Access) -> &mut String,
) -> Result<Val<'a>> {
    let Val::Access(access) = &args[0] else { return Err(no_overload()) };
    let mut it = (**access).clone();
    *field(&mut it) = args[1].text()?.to_owned();
    let texts = [&it.path, &it.group, &it.resource, &it.subresource, &it.namespace, &it.name];
    let texts = texts.into_iter().chain([&it.field_selector, &it.label_selector]);
    meter.bytes(size_of::<Access>() + texts.map(String::len).sum::<usize>())?;
    Ok(Val::Access(Rc::new(it)))
}

fn service_account<'a>(args: &[Val<'a>], _: &mut Meter) -> Result<Val<'a>> {
    let [Val::Access(_), Val::Str(namespace), Val::Str(name)] = args else {
        return Err(no_overload());
    };
    if !is_dns_subdomain(name) {
        return Err(failed("Invalid service account name"));
    }
    if !is_dns_label(namespace) {
        return Err(failed("Invalid service account namespace"));
    }
    let service_account = Some(((**namespace).to_owned(), (**name).to_owned()));
    Ok(Val::Access(Rc::new(Access { service_account, ..Access::default() })))
}

fn verdict<'v>(value: &'v Val) -> Result<&'v Verdict> {
    let Val::Verdict(verdict) = value else { return Err(no_overload()) };
    Ok(verdict)
}
