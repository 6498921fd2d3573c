//! OpenAPI's value constraints: bounds, patterns, formats, enums and the logical operators.

use std::collections::HashMap;
use std::sync::OnceLock;

use super::path::{Path, ROOT_FIELD};
use super::{Schema, formats, keyword_array, keyword_strings, validate};
use crate::object::status::FieldError;
use crate::object::{Value, cel, meta, numbers};
use crate::stdx::regex::Regex;

/// The constraints of one schema node.
pub(super) struct Constraints(Box<[Constraint]>);

enum Constraint {
    Required(Box<[Box<str>]>),
    /// The allowed values, each with its position in the schema.
    Enum(HashMap<Value, usize>),
    Pattern(Box<str>, OnceLock<Result<Regex, String>>),
    Format(Box<str>, formats::Check),
    Int32,
    Minimum {
        bound: f64,
        exclusive: bool,
    },
    Maximum {
        bound: f64,
        exclusive: bool,
    },
    MultipleOf(f64),
    MinSize(LengthUnit, usize),
    MaxSize(LengthUnit, usize),
    /// `additionalProperties: false`, which is allowed only without `properties`.
    NoProperties,
    AllOf(Box<[Schema]>),
    AnyOf(Box<[Schema]>),
    OneOf(Box<[Schema]>),
    Not(Box<Schema>),
}

#[derive(Clone, Copy)]
enum LengthUnit {
    Characters,
    Items,
    Properties,
}

impl LengthUnit {
    fn count(self, value: &Value) -> Option<usize> {
        match self {
            Self::Characters => value.as_str().map(|text| text.chars().count()),
            Self::Items => value.as_array().map(Vec::len),
            Self::Properties => value.as_object().map(|map| map.len()),
        }
    }
}

impl Constraints {
    pub(super) fn compile(source: &Value) -> Option<Box<Self>> {
        let keywords = source.as_object()?.keys();
        let all: Box<[_]> = keywords.filter_map(|word| Constraint::compile(source, word)).collect();
        (!all.is_empty()).then(|| Box::new(Self(all)))
    }

    pub(super) fn check(&self, value: &Value, path: &Path<'_>, errors: &mut Vec<FieldError>) {
        // As upstream, only the first violation of `maxLength`, `minLength` and `pattern` is reported.
        let mut has_string_error = false;
        for constraint in &self.0 {
            let is_for_strings = matches!(
                constraint,
                Constraint::MaxSize(LengthUnit::Characters, _)
                    | Constraint::MinSize(LengthUnit::Characters, _)
                    | Constraint::Pattern(..)
            );
            if is_for_strings && has_string_error {
                continue;
            }

            let error = constraint.check(value, path, errors);
            has_string_error |= is_for_strings && error.is_some();
            errors.extend(error);
        }
    }
}

impl Constraint {
    fn compile(source: &Value, keyword: &str) -> Option<Self> {
        let value = &source[keyword];
        let size = || numbers::as_integer(value).map(|size| size.try_into().unwrap_or(0));
        let items = Some(keyword_array(source, keyword)).filter(|items| !items.is_empty());
        let schemas =
            || Some(items?.iter().map(|one| Schema::compile_node(one, false, None)).collect());
        let exclusive = |keyword: &str| source[keyword] == true;

        Some(match keyword {
            "required" => Self::Required(keyword_strings(source, keyword)),
            "enum" => Self::Enum(items?.iter().map(numbers::canonical).zip(0..).collect()),
            "pattern" => Self::Pattern(value.as_str()?.into(), OnceLock::new()),
            "format" => match (meta::text(source, &["type"]), value.as_str()?) {
                ("integer", "int32") => Self::Int32,
                ("" | "string", name) => {
                    Self::Format(name.into(), formats::validator_for_format(name)?)
                }
                _ => return None,
            },
            "minimum" => {
                Self::Minimum { bound: value.as_f64()?, exclusive: exclusive("exclusiveMinimum") }
            }
            "maximum" => {
                Self::Maximum { bound: value.as_f64()?, exclusive: exclusive("exclusiveMaximum") }
            }
            "multipleOf" => Self::MultipleOf(value.as_f64()?),
            "minLength" => Self::MinSize(LengthUnit::Characters, size()?),
            "maxLength" => Self::MaxSize(LengthUnit::Characters, size()?),
            "minItems" => Self::MinSize(LengthUnit::Items, size()?),
            "maxItems" => Self::MaxSize(LengthUnit::Items, size()?),
            "minProperties" => Self::MinSize(LengthUnit::Properties, size()?),
            "maxProperties" => Self::MaxSize(LengthUnit::Properties, size()?),
            "additionalProperties" if *value == false && source["properties"].is_null() => {
                Self::NoProperties
            }
            "allOf" => Self::AllOf(schemas()?),
            "anyOf" => Self::AnyOf(schemas()?),
            "oneOf" => Self::OneOf(schemas()?),
            "not" if value.is_object() => {
                Self::Not(Box::new(Schema::compile_node(value, false, None)))
            }
            _ => return None,
        })
    }

    /// Checks one OpenAPI constraint and returns the error for the value itself, if any. Errors about its
    /// fields or subschemas, such as a missing required field, are appended to `errors`.
    fn check(
        &self,
        value: &Value,
        path: &Path<'_>,
        errors: &mut Vec<FieldError>,
    ) -> Option<FieldError> {
        match self {
            Self::Required(names) => {
                let map = value.as_object()?;
                for name in names.iter().filter(|name| !map.contains_key(&***name)) {
                    errors.push(FieldError::required(Path::Field(path, name).to_field_path(), ""));
                }
                None
            }
            Self::Enum(allowed) => {
                (!allowed.contains_key(value)).then(|| enum_error(allowed, value, path))
            }
            Self::Format(name, is_valid) => (!is_valid(value.as_str()?)).then(|| {
                let detail = format!("{path} in body must be of type {name}: {value}");
                FieldError::type_invalid(path.to_field_path(), value.clone(), detail)
            }),
            Self::MaxSize(unit, max) => {
                let count = unit.count(value).filter(|count| count > max)?;
                Some(match unit {
                    LengthUnit::Characters => FieldError::too_long(path.to_field_path(), *max),
                    _ => FieldError::too_many(path.to_field_path(), count, *max),
                })
            }
            Self::NoProperties => {
                let name = value.as_object()?.keys().next()?;
                let detail = format!("{path}.{name} in body is a forbidden property");
                Some(FieldError::invalid(path.to_field_path(), name.as_str(), detail))
            }
            Self::AllOf(_) | Self::AnyOf(_) | Self::OneOf(_) | Self::Not(_) => {
                let detail = self.check_logical_operator(value, path, errors)?;
                Some(FieldError::invalid(ROOT_FIELD, "", format!("\"{path}\" must {detail}")))
            }
            _ => {
                let detail =
                    format!("{path} in body should {}", self.bound_violation_message(value)?);
                let count = LengthUnit::Items.count(value).or(LengthUnit::Properties.count(value));
                let shown = count.map_or_else(|| value.clone(), Value::from);
                Some(FieldError::invalid(path.to_field_path(), shown, detail))
            }
        }
    }

    /// Returns the validation message if the value violates a minimum or maximum of the schema.
    fn bound_violation_message(&self, value: &Value) -> Option<String> {
        let or_equal = |exclusive: bool| if exclusive { "" } else { "or equal to " };
        match *self {
            Self::Pattern(ref pattern, ref compiled) => {
                let text = value.as_str()?;
                let compile = || cel::compile_go_regex(pattern, &mut cel::administrator_budget());
                match compiled.get_or_init(compile) {
                    Ok(regex) => (!regex.is_match(text)).then(|| format!("match '{pattern}'")),
                    Err(error) => Some(format!("match '{pattern}', which is invalid: {error}")),
                }
            }
            Self::Int32 => {
                i32::try_from(value.as_i64()?).is_err().then(|| "fit format int32".to_owned())
            }
            Self::Minimum { bound, exclusive } => {
                let number = value.as_f64()?;
                (number < bound || (exclusive && number == bound))
                    .then(|| format!("be greater than {}{bound}", or_equal(exclusive)))
            }
            Self::Maximum { bound, exclusive } => {
                let number = value.as_f64()?;
                (number > bound || (exclusive && number == bound))
                    .then(|| format!("be less than {}{bound}", or_equal(exclusive)))
            }
            Self::MultipleOf(factor) => {
                let quotient = value.as_f64()? / factor;
                let whole = (quotient - quotient.round()).abs() <= quotient.abs() * 1e-15;
                (factor <= 0.0 || !whole).then(|| format!("be a multiple of {factor}"))
            }
            Self::MinSize(unit, min) => (unit.count(value)? < min).then(|| match unit {
                LengthUnit::Characters => format!("be at least {min} chars long"),
                LengthUnit::Items => format!("have at least {min} items"),
                LengthUnit::Properties => format!("have at least {min} properties"),
            }),
            _ => None,
        }
    }

    /// Returns the validation message if the value violates a logical operator such as `anyOf` or
    /// `oneOf`. Also reports the errors of the subschema that came closest to matching.
    fn check_logical_operator(
        &self,
        value: &Value,
        path: &Path<'_>,
        errors: &mut Vec<FieldError>,
    ) -> Option<String> {
        let check = |schema: &Schema| {
            let mut errors = Vec::new();
            validate::validate_value(schema, value, None, path, &mut errors);
            errors
        };

        match self {
            Self::Not(schema) => {
                check(schema).is_empty().then(|| "not validate the schema (not)".to_owned())
            }
            Self::AllOf(all) => {
                let mut failed = 0_usize;
                for schema in all {
                    let before = errors.len();
                    validate::validate_value(schema, value, None, path, errors);
                    failed += usize::from(errors.len() > before);
                }

                let remark = if failed == all.len() { ". None validated" } else { "" };
                (failed > 0).then(|| format!("validate all the schemas (allOf){remark}"))
            }
            Self::AnyOf(all) => {
                let nearest = all.iter().map(check).min_by_key(Vec::len);
                errors.extend(nearest.filter(|errors| !errors.is_empty())?);
                Some("validate at least one schema (anyOf)".to_owned())
            }
            Self::OneOf(all) => {
                let mut valid = 0;
                let results = all.iter().map(check);
                let results = results.inspect(|errors| valid += usize::from(errors.is_empty()));
                errors.extend(results.min_by_key(Vec::len)?);
                let found = match valid {
                    1 => return None,
                    0 => "none valid".to_owned(),
                    _ => format!("{valid} valid alternatives"),
                };
                Some(format!("validate one and only one schema (oneOf). Found {found}"))
            }
            _ => None,
        }
    }
}

/// Builds the error for a value that is not in an `enum`. It lists the allowed values in the schema's order.
fn enum_error(allowed: &HashMap<Value, usize>, value: &Value, path: &Path<'_>) -> FieldError {
    let mut listed: Vec<&Value> = allowed.keys().collect();
    listed.sort_by_key(|one| allowed.get(*one));

    let text = |one: &Value| one.as_str().map_or_else(|| one.to_string(), Into::into);
    let texts: Vec<String> = listed.into_iter().map(text).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    FieldError::not_supported_in_order(path.to_field_path(), value.clone(), &texts)
}
