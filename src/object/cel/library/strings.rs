//! String functions. Positions count code points.

use super::{
    Cost, Function, Meter, Result, UNIT, Val, failed, function, limit, printf, string_list,
};

const TEST: &str = ".string string > bool";
const CHANGE: &str = ".string > string";
const REPLACE: &str = ".string string string > string; .string string string int > string";

pub(super) const FUNCTIONS: &[Function] = &[
    function("contains", TEST, Cost::Contains, |a, _| {
        Ok(a[0].text()?.contains(a[1].text()?).into())
    }),
    function("startsWith", TEST, Cost::Affix, |a, _| {
        Ok(a[0].text()?.starts_with(a[1].text()?).into())
    }),
    function("endsWith", TEST, Cost::Affix, |a, _| Ok(a[0].text()?.ends_with(a[1].text()?).into())),
    function("lowerAscii", CHANGE, Cost::Scan, |a, _| {
        Ok(Val::string(a[0].text()?.to_ascii_lowercase()))
    }),
    function("upperAscii", CHANGE, Cost::Scan, |a, _| {
        Ok(Val::string(a[0].text()?.to_ascii_uppercase()))
    }),
    function("trim", CHANGE, Cost::Scan, |a, _| Ok(Val::string(a[0].text()?.trim()))),
    function("charAt", ".string int > string", UNIT, |a, _| {
        let text = a[0].text()?;
        Ok(Val::string(text[offset(text, a[1].int()?)?..].chars().take(1).collect::<String>()))
    }),
    function("substring", ".string int > string; .string int int > string", Cost::Scan, substring),
    function("replace", REPLACE, Cost::Rewrite, |a, meter| {
        let (text, old, new, limit) = (a[0].text()?, a[1].text()?, a[2].text()?, limit(a.get(3))?);
        meter.bytes(old.len() + text.matches(old).take(limit).count().saturating_mul(new.len()))?;
        Ok(Val::string(text.replacen(old, new, limit)))
    }),
    function(
        "split",
        ".string string > [string]; .string string int > [string]",
        Cost::Rewrite,
        split,
    ),
    function("join", ".[string] > string; .[string] string > string", Cost::Join, join),
    function("format", ".string [dyn] > string", Cost::Scan, printf::format),
    function("strings.quote", "string > string", Cost::Scan, |a, _| {
        Ok(Val::string(printf::quote(a[0].text()?)))
    }),
    function("jsonpatch.escapeKey", "string > string", Cost::Scan, |a, _| {
        Ok(Val::string(a[0].text()?.replace('~', "~0").replace('/', "~1")))
    }),
];

/// Converts a code point index to a byte offset. The index may equal the length of the string.
fn offset(text: &str, position: i64) -> Result<usize> {
    let mut rest = text.chars();
    if position < 0 || (position > 0 && rest.nth(position as usize - 1).is_none()) {
        return Err(failed(format!("index out of range: {position}")));
    }
    Ok(text.len() - rest.as_str().len())
}

fn substring<'a>(args: &[Val<'a>], _: &mut Meter) -> Result<Val<'a>> {
    let (text, start) = (args[0].text()?, args[1].int()?);
    let end = match args.get(2).map(Val::int).transpose()? {
        Some(end) if start > end => {
            return Err(failed(format!("invalid substring range. start: {start}, end: {end}")));
        }
        Some(end) => offset(text, end),
        None => Ok(text.len()),
    };
    Ok(Val::string(&text[offset(text, start)?..end?]))
}

/// `indexOf` and `lastIndexOf` on a string.
pub(super) fn position(args: &[Val], last: bool) -> Result<Option<usize>> {
    let (text, wanted) = (args[0].text()?, args[1].text()?);
    let from = match args.get(2).map(Val::int).transpose()? {
        Some(from) if from > text.chars().count() as i64 => return Ok(None),
        Some(from) => offset(text, from)?,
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

fn split<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    let (text, separator, limit) = (args[0].text()?, args[1].text()?, limit(args.get(2))?);
    meter.bytes(separator.len())?;
    if separator.is_empty() {
        // Rust also matches the empty pattern at both ends; Go does not.
        let parts = text.splitn(limit.saturating_add(1), "").skip(1);
        return string_list(&mut parts.filter(|part| !part.is_empty()), meter);
    }
    string_list(&mut text.splitn(limit, separator), meter)
}

fn join<'a>(args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>> {
    let separator = args.get(1).map_or(Ok(""), Val::text)?;
    let mut joined = String::new();
    for (at, item) in args[0].items()?.enumerate() {
        let item = item?;
        meter.charge((item.weight() + separator.len()) as u64 / 5)?;
        joined.extend([if at == 0 { "" } else { separator }, item.text()?]);
    }
    Ok(Val::string(joined))
}
