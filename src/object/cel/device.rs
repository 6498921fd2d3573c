//! The selectors of dynamic resource allocation: expressions about the variable `device`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::resource::v1::{Device, DeviceAttribute};

use super::types::{DEVICE, DEVICE_DOMAINS, DYN};
use super::value::{MapKey, StringValue};
use super::{
    CompileError, Env, Evaluator, Expression, Result, Type, Val, estimate, evaluation_error,
};
use crate::object::quantity::Quantity;
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

/// About 30 KiB of expressions, or 100 ordinary patterns.
const OBJECT_BYTES_MAX: usize = 8 * MIB;

// The limits of a ResourceSlice, on which the cost estimate relies.
const DOMAIN_BYTES_MAX: u64 = 63;
const NAME_BYTES_MAX: u64 = 32;
const VALUE_BYTES_MAX: u64 = 64;
const ENTRIES_MAX: u64 = 32;

static DEVICE_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let fields = vec![
        ("driver", Type::String(DOMAIN_BYTES_MAX)),
        ("allowMultipleAllocations", Type::Bool),
        ("attributes", type_by_domain(Type::Dyn(VALUE_BYTES_MAX))),
        ("capacity", type_by_domain(Type::Opaque("kubernetes.Quantity"))),
    ];
    Type::object(DEVICE, fields)
});

fn type_by_domain(value: Type) -> Type {
    let by_name = Type::bounded_map(Type::String(NAME_BYTES_MAX), value, ENTRIES_MAX);
    Type::bounded_map(Type::String(DOMAIN_BYTES_MAX), by_name, ENTRIES_MAX)
}

/// The texts are the details of upstream's validation errors, where it has the case.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectorError {
    #[error("compilation failed: {0}")]
    Invalid(CompileError),
    #[error("must evaluate to bool or the unknown type, not {0}")]
    WrongType(Type),
    #[error("the object's selectors and their regular expressions are too large: {0}")]
    TooLarge(Exceeded),
}

/// A compiled selector of a DeviceClass or a device request.
#[derive(Debug)]
pub(crate) struct DeviceSelector(Expression);

impl DeviceSelector {
    /// Returns the budget for all selectors of one claim or class.
    pub(crate) fn budget() -> Charge {
        Charge::standalone(Resource::Bytes("memory"), OBJECT_BYTES_MAX)
    }

    pub(crate) fn compile(source: &str, charge: &mut Charge) -> Result<Self, SelectorError> {
        let globals = [("device", Some(DEVICE_TYPE.clone()))];
        let env = Env { globals: &globals, ..Env::default() };
        let expression = Expression::compile(source, env, charge).map_err(|error| match error {
            CompileError::TooLarge(exceeded) => SelectorError::TooLarge(exceeded),
            other => SelectorError::Invalid(other),
        })?;

        match expression.result_type() {
            Type::Bool | Type::Dyn(_) => Ok(Self(expression)),
            other => Err(SelectorError::WrongType(other.clone())),
        }
    }

    /// The worst-case cost of one evaluation.
    pub(crate) fn estimated_cost(&self) -> u64 {
        estimate::estimate_max_cost(&self.0.root, &DEVICE_TYPE)
    }

    /// Evaluates the selector and subtracts its cost from `budget`.
    pub(crate) fn matches(&self, driver: &str, device: &Device, budget: &mut u64) -> Result<bool> {
        let mut evaluator = Evaluator::new(vec![device_value(driver, device)?], *budget);
        evaluator.distrust();
        let result = evaluator.run(&self.0);
        *budget = evaluator.budget;

        match result? {
            Val::Bool(matches) => Ok(matches),
            other => Err(evaluation_error(format!(
                "CEL result of type {} could not be converted to bool",
                other.type_name()
            ))),
        }
    }
}

fn text(text: &str) -> Val<'_> {
    Val::Str(StringValue::Borrowed(text))
}

fn device_value<'a>(driver: &'a str, device: &'a Device) -> Result<Val<'a>> {
    let mut attributes = ByDomain::default();
    for (name, attribute) in device.attributes.iter().flatten() {
        attributes.insert(driver, name, attribute_value(name, attribute)?);
    }

    let mut capacities = ByDomain::default();
    for (name, capacity) in device.capacity.iter().flatten() {
        let quantity = Quantity::parse(&capacity.value.0).map_err(evaluation_error)?;
        capacities.insert(driver, name, Val::Quantity(quantity.into()));
    }

    let fields = [
        ("driver", text(driver)),
        ("allowMultipleAllocations", Val::Bool(device.allow_multiple_allocations == Some(true))),
        ("attributes", attributes.into_value()?),
        ("capacity", capacities.into_value()?),
    ];
    Val::map(fields.map(|(name, value)| (MapKey(text(name)), value)).into(), &DYN)
}

fn attribute_value<'a>(name: &str, attribute: &'a DeviceAttribute) -> Result<Val<'a>> {
    let version = attribute.version.as_deref().and_then(|it| semver::Version::parse(it).ok());
    (attribute.int.map(Val::Int))
        .or(attribute.bool.map(Val::Bool))
        .or(attribute.string.as_deref().map(text))
        .or(version.map(|version| Val::Semver(version.into())))
        .ok_or_else(|| evaluation_error(format!("attribute {name}: unsupported attribute value")))
}

/// Attributes or capacities, by domain and name.
#[derive(Default)]
struct ByDomain<'a>(BTreeMap<&'a str, BTreeMap<MapKey<'a>, Val<'a>>>);

impl<'a> ByDomain<'a> {
    fn insert(&mut self, driver: &'a str, name: &'a str, value: Val<'a>) {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        self.0.entry(domain).or_default().insert(MapKey(text(name)), value);
    }

    fn into_value(self) -> Result<Val<'a>> {
        let mut domains = BTreeMap::new();
        for (domain, values) in self.0 {
            domains.insert(MapKey(text(domain)), Val::map(values, &DYN)?);
        }
        Val::map(domains, &DEVICE_DOMAINS)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::cel::CALL_COST_LIMIT;

    fn compile(source: &str) -> Result<DeviceSelector, SelectorError> {
        DeviceSelector::compile(source, &mut DeviceSelector::budget())
    }

    fn evaluate(source: &str) -> Result<bool> {
        let device = json!({"name": "d", "capacity": {"memory": {"value": "8Gi"}}, "attributes": {
            "model": {"string": "large"}, "healthy": {"bool": true},
            "b.io/slot": {"int": 3}, "firmware": {"version": "1.10.0"}}});
        let selector = compile(source).unwrap();
        assert!(selector.estimated_cost() < 1_000, "{source}");
        selector.matches("a.io", &serde_json::from_value(device).unwrap(), &mut 1_000)
    }

    #[test]
    fn selectors_read_attributes_and_capacities_by_domain() {
        for source in [
            "device.driver == 'a.io' && !device.allowMultipleAllocations",
            "device.attributes['a.io'].healthy",
            "device.attributes['b.io'].slot == 3",
            "device.attributes['a.io'].firmware.isGreaterThan(semver('1.9.0'))",
            "device.capacity['a.io'].memory.compareTo(quantity('4Gi')) > 0",
            "!has(device.attributes['c.io'].slot) && !('c.io' in device.attributes)",
            "cel.bind(a, device.attributes['a.io'], a.healthy && a.model.matches('^la'))",
            "cel.bind(unread, device.attributes['c.io'].slot, cel.bind(two, 2, two == 2))",
        ] {
            assert_eq!(evaluate(source), Ok(true), "{source}");
        }

        let missing = evaluate("cel.bind(slot, device.attributes['c.io'].slot, slot == 3)");
        assert_eq!(missing, Err(evaluation_error("no such key: slot")));
        assert!(evaluate("device.attributes['a.io'].model").is_err());
    }

    #[test]
    fn literal_patterns_pay_for_their_size_and_their_searches() {
        let large = r"device.driver.matches(r'\pL{999}')";
        let many = ["device.driver.matches('a')"; 200].join("||");
        for source in [large, many.as_str()] {
            assert!(matches!(compile(source), Err(SelectorError::TooLarge(_))), "{source}");
        }

        let text = "a".repeat(500);
        assert_eq!(evaluate(&format!("'{text}'.matches('a')")), Ok(true));
        assert!(evaluate(&format!("'{text}'.matches('[ab]{{1000}}')")).is_err());
        assert!(evaluate(&format!("'{text}'.findAll('.*b|a').size() > 0")).is_err());
    }

    #[test]
    fn mistakes_are_found_when_compiling() {
        let error = |source| compile(source).unwrap_err().to_string();
        assert!(error("device.vendor == ''").contains("undefined field 'vendor'"));
        assert!(error("device.driver").ends_with("not string"));

        let mut charge = DeviceSelector::budget();
        assert!(Expression::compile("cel.bind(a, true, a)", Env::default(), &mut charge).is_err());

        let nested = format!("{}true{}", "device.attributes.all(a, ".repeat(4), ")".repeat(4));
        assert!(compile(&nested).unwrap().estimated_cost() > CALL_COST_LIMIT);
    }
}
