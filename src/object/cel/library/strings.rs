//! String functions. Positions count code points.

use super::{
    CostMeter, Function, FunctionCostModel, Result, UNIT, Val, collect_string_list,
    define_strict_function, evaluation_error, parse_limit_argument, printf,
};

const TEST: &str = ".string string > bool";
const CHANGE: &str = ".string > string";
const REPLACE: &str = ".string string string > string; .string string string int > string";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function("contains", TEST, FunctionCostModel::Contains, |a, _| {
        Ok(a[0].try_as_str()?.contains(a[1].try_as_str()?).into())
    }),
    define_strict_function("startsWith", TEST, FunctionCostModel::Affix, |a, _| {
        Ok(a[0].try_as_str()?.starts_with(a[1].try_as_str()?).into())
    }),
    define_strict_function("endsWith", TEST, FunctionCostModel::Affix, |a, _| {
        Ok(a[0].try_as_str()?.ends_with(a[1].try_as_str()?).into())
    }),
    define_strict_function("lowerAscii", CHANGE, FunctionCostModel::Scan, |a, _| {
        Ok(Val::string(a[0].try_as_str()?.to_ascii_lowercase()))
    }),
    define_strict_function("upperAscii", CHANGE, FunctionCostModel::Scan, |a, _| {
        Ok(Val::string(a[0].try_as_str()?.to_ascii_uppercase()))
    }),
    define_strict_function("trim", CHANGE, FunctionCostModel::Scan, |a, _| {
        Ok(Val::string(a[0].try_as_str()?.trim()))
    }),
    define_strict_function("charAt", ".string int > string", UNIT, |a, _| {
        let text = a[0].try_as_str()?;
        Ok(Val::string(
            text[char_index_to_byte_offset(text, a[1].try_as_int()?)?..]
                .chars()
                .take(1)
                .collect::<String>(),
        ))
    }),
    define_strict_function(
        "substring",
        ".string int > string; .string int int > string",
        FunctionCostModel::Scan,
        substring,
    ),
    define_strict_function("replace", REPLACE, FunctionCostModel::Rewrite, |a, meter| {
        let text = a[0].try_as_str()?;
        let old = a[1].try_as_str()?;
        let new = a[2].try_as_str()?;
        let limit = parse_limit_argument(a.get(3))?;
        meter.charge_bytes(
            old.len() + text.matches(old).take(limit).count().saturating_mul(new.len()),
        )?;
        Ok(Val::string(text.replacen(old, new, limit)))
    }),
    define_strict_function(
        "split",
        ".string string > [string]; .string string int > [string]",
        FunctionCostModel::Rewrite,
        split,
    ),
    define_strict_function(
        "join",
        ".[string] > string; .[string] string > string",
        FunctionCostModel::Join,
        join,
    ),
    define_strict_function(
        "format",
        ".string [dyn] > string",
        FunctionCostModel::Scan,
        printf::format,
    ),
    define_strict_function("strings.quote", "string > string", FunctionCostModel::Scan, |a, _| {
        Ok(Val::string(printf::quote(a[0].try_as_str()?)))
    }),
    define_strict_function(
        "jsonpatch.escapeKey",
        "string > string",
        FunctionCostModel::Scan,
        |a, _| Ok(Val::string(a[0].try_as_str()?.replace('~', "~0").replace('/', "~1"))),
    ),
];

/// Converts a code point index to a byte offset. The index may equal the length of the string.
fn char_index_to_byte_offset(text: &str, position: i64) -> Result<usize> {
    let mut rest = text.chars();
    if position < 0 || (position > 0 && rest.nth(position as usize - 1).is_none()) {
        return Err(evaluation_error(format!("index out of range: {position}")));
    }
    Ok(text.len() - rest.as_str().len())
}

fn substring<'a>(args: &[Val<'a>], _: &mut CostMeter) -> Result<Val<'a>> {
    let text = args[0].try_as_str()?;
    let start = args[1].try_as_int()?;
    let end = match args.get(2).map(Val::try_as_int).transpose()? {
        Some(end) if start > end => {
            return Err(evaluation_error(format!(
                "invalid substring range. start: {start}, end: {end}"
            )));
        }
        Some(end) => char_index_to_byte_offset(text, end),
        None => Ok(text.len()),
    };
    Ok(Val::string(&text[char_index_to_byte_offset(text, start)?..end?]))
}

/// Implements CEL's `indexOf` and `lastIndexOf` for strings.
pub(super) fn string_index_of(args: &[Val], last: bool) -> Result<Option<usize>> {
    let text = args[0].try_as_str()?;
    let wanted = args[1].try_as_str()?;
    let from = match args.get(2).map(Val::try_as_int).transpose()? {
        Some(from) if from > text.chars().count() as i64 => return Ok(None),
        Some(from) => char_index_to_byte_offset(text, from)?,
        None if last => text.len(),
        None => 0,
    };

    let found = if wanted.len() > text.len() {
        None
    } else if last {
        let end = (0..=from + wanted.len()).rfind(|end| text.is_char_boundary(*end));
        text[..end.unwrap_or(0)].rfind(wanted)
    } else {
        text[from..].find(wanted).map(|at| from + at)
    };
    Ok(found.map(|at| text[..at].chars().count()))
}

fn split<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    let text = args[0].try_as_str()?;
    let separator = args[1].try_as_str()?;
    let limit = parse_limit_argument(args.get(2))?;
    meter.charge_bytes(separator.len())?;

    if separator.is_empty() {
        // Unlike Go, Rust yields an empty first and last part when the separator is empty, so drop them.
        let parts = text.splitn(limit.saturating_add(1), "").skip(1);
        return collect_string_list(&mut parts.filter(|part| !part.is_empty()), meter);
    }
    collect_string_list(&mut text.splitn(limit, separator), meter)
}

fn join<'a>(args: &[Val<'a>], meter: &mut CostMeter) -> Result<Val<'a>> {
    let separator = args.get(1).map_or(Ok(""), Val::try_as_str)?;
    let mut joined = String::new();
    for (at, item) in args[0].items()?.enumerate() {
        let item = item?;
        meter.charge((item.length_or_one() + separator.len()) as u64 / 5)?;
        joined.extend([if at == 0 { "" } else { separator }, item.try_as_str()?]);
    }
    Ok(Val::string(joined))
}
