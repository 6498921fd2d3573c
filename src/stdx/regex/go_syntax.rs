//! Translates the syntax of Go's `regexp` package (RE2) to that of the `regex` crates.

/// Go's character classes are ASCII-only, and Go treats as literals several characters that the crates
/// reserve.
pub(super) fn translate(mut rest: &str) -> String {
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
        'B' => out.push_str("(?-u:\\B)"),
        '<' | '>' => out.push(character),
        'Q' => {
            let (literal, after) = rest.split_once("\\E").unwrap_or((rest, ""));
            out.push_str(&regex_syntax::escape(literal));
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
