//! The CEL string formatting functions `format` and `strings.quote`.

use super::{CostMeter, Result, Val, compare, convert, evaluation_error};

const PRECISION_MAX: usize = 100;

pub(super) fn format<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    let mut rest = args[0].try_as_str()?;
    let mut values = args[1].items()?;
    let mut out = String::new();

    while let Some((plain, clause)) = rest.split_once('%') {
        out.push_str(plain);
        let (precision, verb, after) = parse_format_specifier(clause).ok_or_else(|| {
            evaluation_error(format!("could not parse formatting clause: %{clause:.5}"))
        })?;
        rest = after;
        if verb == '%' {
            out.push('%');
            continue;
        }

        let missing =
            || evaluation_error(format!("index {} out of range", args[1].length_or_one()));
        let text = format_argument(&values.next().ok_or_else(missing)??, verb, precision, meter)?;
        meter.charge_bytes(text.len())?;
        out.push_str(&text);
    }
    Ok(Val::string(out + rest))
}

/// Parses a format specifier. Returns its precision, its verb and the rest of the format string.
fn parse_format_specifier(clause: &str) -> Option<(usize, char, &str)> {
    let (digits, rest) = match clause.strip_prefix('.') {
        Some(rest) => rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?),
        None => ("6", clause),
    };
    let verb = rest.chars().next().filter(|verb| "%sdfebxXo".contains(*verb))?;
    Some((digits.parse().ok().filter(|digits| *digits <= PRECISION_MAX)?, verb, &rest[1..]))
}

fn format_argument(
    value: &Val,
    verb: char,
    precision: usize,
    meter: &mut CostMeter,
) -> Result<String> {
    Ok(match (verb, value, compare::numeric_value(value)) {
        ('s', ..) => format_as_string(value, false, meter)?,
        ('X', ..) => format_argument(value, 'x', precision, meter)?.to_ascii_uppercase(),
        ('f', _, Some(number)) => add_thousands_separators(format!("{number:.precision$}")),
        ('e', _, Some(number)) => format_scientific(number),
        (_, Val::Int(number), _) => {
            let digits =
                format_argument(&Val::Uint(number.unsigned_abs()), verb, precision, meter)?;
            if *number < 0 { format!("-{digits}") } else { digits }
        }
        ('d', Val::Uint(number), _) => number.to_string(),
        ('b', Val::Uint(number), _) => format!("{number:b}"),
        ('o', Val::Uint(number), _) => format!("{number:o}"),
        ('x', Val::Uint(number), _) => format!("{number:x}"),
        ('b', Val::Bool(value), _) => u8::from(*value).to_string(),
        ('x', Val::Str(text), _) => {
            meter.charge_value_allocation(text.len()).map(|()| to_hex(text.as_bytes()))?
        }
        ('x', Val::Bytes(bytes), _) => {
            meter.charge_value_allocation(bytes.len()).map(|()| to_hex(bytes))?
        }
        _ => {
            let ty = value.type_name();
            return Err(evaluation_error(format!(
                "error during formatting: %{verb} cannot format {ty}"
            )));
        }
    })
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats a number in scientific notation as upstream does (`3.140000×10⁰⁰`), ignoring the requested
/// precision.
fn format_scientific(number: f64) -> String {
    let text = convert::to_go_exponent_notation(format!("{number:.6e}"));
    let Some((digits, power)) = text.split_once('e') else { return text };
    let raised = |character: char| "⁰¹²³⁴⁵⁶⁷⁸⁹⁻".chars().nth("0123456789-".find(character)?);
    format!("{digits}×10{}", power.chars().filter_map(raised).collect::<String>())
}

/// Adds thousands separators: upstream formats for the locale en-US.
fn add_thousands_separators(mut number: String) -> String {
    let mut at = number.find('.').unwrap_or(number.len());
    while at > 3 + usize::from(number.starts_with('-')) {
        at -= 3;
        number.insert(at, ',');
    }
    number
}

/// Formats a value for `%s`. Values inside a list or map are written as CEL literals.
fn format_as_string(value: &Val, nested: bool, meter: &mut CostMeter) -> Result<String> {
    let text = match value {
        Val::Null => "null".to_owned(),
        Val::Type(name) => (*name).to_owned(),
        Val::Str(text) if nested => quote(text),
        Val::Double(number) if nested => format!("{number:.6}"),
        Val::Bytes(_) if nested => format!("b{}", quote(&convert::convert_to_string(value)?)),
        Val::Duration(_) if nested => format!("duration({:?})", convert::convert_to_string(value)?),
        Val::Timestamp(_) if nested => {
            format!("timestamp({:?})", convert::convert_to_string(value)?)
        }
        _ if value.is_list() => {
            let items = value.items()?.map(|item| format_as_string(&item?, true, meter));
            format!("[{}]", items.collect::<Result<Vec<_>>>()?.join(", "))
        }
        _ if value.is_map() => {
            let entries = value.entries()?.map(|entry| {
                let (key, value) = entry?;
                Ok(format!(
                    "{}:{}",
                    format_as_string(&key, true, meter)?,
                    format_as_string(&value, true, meter)?
                ))
            });
            format!("{{{}}}", entries.collect::<Result<Vec<_>>>()?.join(", "))
        }
        _ => convert::convert_to_string(value)?,
    };

    meter.charge_bytes(64 + text.len())?;
    Ok(text)
}

pub(super) fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(character) {
            Some(at) => quoted.extend(['\\', char::from(b"abfnrtv\\\""[at])]),
            None => quoted.push(character),
        }
    }
    quoted + "\""
}
