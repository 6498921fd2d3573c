//! Regular expressions in Go's syntax.

use ::regex::{Regex, RegexBuilder};

use super::{
    CostMeter, Function, FunctionCostModel, Result, Val, collect_string_list,
    define_strict_function, evaluation_error, parse_limit_argument,
};

const PATTERN_BYTES_MAX: usize = 100_000;
const FIND_ALL: &str = ".string string > [string]; .string string int > [string]";

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function(
        "matches",
        ".string string > bool; string string > bool",
        FunctionCostModel::Regex,
        |a, meter| Ok(get_or_compile_regex(&a[1], meter)?.is_match(a[0].try_as_str()?).into()),
    ),
    define_strict_function(
        "find",
        ".string string > string",
        FunctionCostModel::Regex,
        |a, meter| {
            Ok(Val::string(
                get_or_compile_regex(&a[1], meter)?
                    .find(a[0].try_as_str()?)
                    .map_or("", |it| it.as_str()),
            ))
        },
    ),
    define_strict_function("findAll", FIND_ALL, FunctionCostModel::Regex, |a, meter| {
        let found = get_or_compile_regex(&a[1], meter)?
            .find_iter(a[0].try_as_str()?)
            .take(parse_limit_argument(a.get(2))?);
        let found: Vec<&str> = found.map(|it| it.as_str()).collect();
        collect_string_list(&mut found.into_iter(), meter)
    }),
];

fn get_or_compile_regex<'m>(pattern: &'m Val, meter: &'m mut CostMeter) -> Result<&'m Regex> {
    if let Val::Pattern(literal) = pattern {
        return literal
            .compiled
            .get_or_init(|| compile_go_regex(&literal.source))
            .as_ref()
            .map_err(evaluation_error);
    }
    let source = pattern.try_as_str()?;
    let entry = match meter.regex.take().filter(|(last, _)| last == source) {
        Some(entry) => entry,
        None => (source.to_owned(), compile_metered(source, meter)?),
    };
    Ok(&meter.regex.insert(entry).1)
}

/// Compiles a regex, retrying with larger size limits so that the CEL cost charged roughly reflects the
/// size of the compiled regex.
fn compile_metered(source: &str, meter: &mut CostMeter) -> Result<Regex> {
    meter.charge_bytes(100 * source.len())?;
    for size in [8 << 10, 256 << 10] {
        meter.charge_bytes(size)?;
        if let Ok(regex) = compile_with_size_limit(source, size) {
            return Ok(regex);
        }
    }
    meter.charge_bytes(10 << 20)?;
    compile_go_regex(source).map_err(evaluation_error)
}

/// Compiles a pattern with the semantics of Go's `regexp` package.
pub(crate) fn compile_go_regex(pattern: &str) -> Result<Regex, String> {
    compile_with_size_limit(pattern, 32 << 20)
}

fn compile_with_size_limit(pattern: &str, size_limit: usize) -> Result<Regex, String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!("error parsing regexp: longer than {PATTERN_BYTES_MAX} bytes"));
    }
    RegexBuilder::new(&translate_go_syntax(pattern))
        .octal(true)
        .size_limit(size_limit)
        .build()
        .map_err(|error| {
            let error = error.to_string();
            let cause = error.lines().last().unwrap_or("").trim_start_matches("error: ");
            format!("error parsing regexp: {cause}: `{pattern}`")
        })
}

/// Translates Go regex syntax to that of the `regex` crate. Go's character classes are ASCII-only, and Go
/// treats as literals several characters that the crate reserves.
fn translate_go_syntax(mut rest: &str) -> String {
    let mut out = String::with_capacity(rest.len());
    while let Some(character) = take_next_char(&mut rest) {
        match character {
            '\\' => _ = translate_escape(&mut rest, &mut out),
            '[' => translate_character_class(&mut rest, &mut out),
            '{' if !is_repetition(rest) => out.push_str("\\{"),
            _ => out.push(character),
        }
    }
    out
}

fn take_next_char(rest: &mut &str) -> Option<char> {
    let character = rest.chars().next()?;
    *rest = &rest[character.len_utf8()..];
    Some(character)
}

fn is_repetition(rest: &str) -> bool {
    let digit = |character: char| character.is_ascii_digit();
    let after = rest.trim_start_matches(digit);
    let after = after.strip_prefix(',').unwrap_or(after).trim_start_matches(digit);
    rest.starts_with(digit) && after.starts_with('}')
}

/// Translates an escape sequence, starting after the backslash. Returns whether it denotes a single
/// character.
fn translate_escape(rest: &mut &str, out: &mut String) -> bool {
    let Some(character) = take_next_char(rest) else {
        out.push('\\');
        return false;
    };
    match character {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        's' => out.push_str("[\\t\\n\\f\\r ]"),
        'S' => out.push_str("[^\\t\\n\\f\\r ]"),
        'b' => out.push_str("(?-u:\\b)"),
        '<' | '>' => out.push(character),
        'Q' => {
            let (literal, after) = rest.split_once("\\E").unwrap_or((rest, ""));
            out.push_str(&::regex::escape(literal));
            *rest = after;
        }
        'p' | 'P' | 'x' => {
            let end = match rest.starts_with('{') {
                true => rest.find('}').map_or(rest.len(), |at| at + 1),
                false => 1 + usize::from(character == 'x'),
            };
            let (name, after) = rest.split_at_checked(end).unwrap_or(("", rest));
            let negated = if character == 'p' { 'P' } else { 'p' };
            out.extend(['\\', if name.starts_with("{^") { negated } else { character }]);
            out.push_str(&name.replace('^', ""));
            *rest = after;
        }
        _ => out.extend(['\\', character]),
    }
    !"dDwWsSpP".contains(character)
}

/// Translates a character class, starting after the `[`.
fn translate_character_class(rest: &mut &str, out: &mut String) {
    out.push('[');
    if rest.starts_with('^') {
        out.extend(take_next_char(rest));
    }
    loop {
        let name = rest
            .strip_prefix("[:")
            .map(|name| name.trim_start_matches(|c: char| c == '^' || c.is_ascii_lowercase()));
        if let Some(after) = name.and_then(|after| after.strip_prefix(":]")) {
            out.push_str(&rest[..rest.len() - after.len()]);
            *rest = after;
        } else if translate_class_member(rest, out)
            && rest.starts_with('-')
            && !rest.starts_with("-]")
        {
            out.extend(take_next_char(rest));
            translate_class_member(rest, out);
        }
        if rest.is_empty() || rest.starts_with(']') {
            return out.extend(take_next_char(rest));
        }
    }
}

fn translate_class_member(rest: &mut &str, out: &mut String) -> bool {
    match take_next_char(rest) {
        Some('\\') => return translate_escape(rest, out),
        Some(character @ ('[' | ']' | '&' | '~' | '-' | '^')) => out.extend(['\\', character]),
        character => out.extend(character),
    }
    true
}
