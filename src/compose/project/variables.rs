//! Interpolation of variables, and environment files.

use super::model::{Pairs, Remark};
use super::source::{Budget, Content, Node, Position, TooLarge, join};
use super::stored::{Edits, Formula, Variables};
use crate::stdx::encoding::duration::split_while;
use anyhow::{Result, anyhow};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

const NESTING_MAX: usize = 32;
/// The variable that holds the name of the stack.
pub(super) const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// Gives the value of a variable.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The variables that a file can refer to. It notes which ones are asked for, because a stack stores only
/// those.
#[derive(Default)]
pub(super) struct Environment {
    values: Pairs,
    asked: Rc<RefCell<BTreeSet<String>>>,
}

impl Environment {
    pub(super) fn get(&self, name: &str) -> Option<&String> {
        self.asked.borrow_mut().insert(name.to_owned());
        self.values.get(name)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns these variables together with `weaker` ones, which they override.
    pub(super) fn over(&self, mut weaker: Pairs) -> Self {
        weaker.extend(self.values.clone());
        Self { values: weaker, asked: self.asked.clone() }
    }

    /// Returns the names that were asked for, here or in an environment that is derived from this one.
    pub(super) fn asked(&self) -> BTreeSet<String> {
        self.asked.borrow().clone()
    }
}

/// What all the files of a project share while they are read.
pub(super) struct Shared {
    pub budget: Budget,
    pub warnings: Vec<Remark>,
    /// The stack's values for the variables that this machine lacks.
    pub stored: Variables,
    pub edits: Edits,
    /// The formulas of the values that this load has read or computed again.
    pub formulas: Vec<Formula>,
    /// The key of the `env_file` that is being read, if it is one.
    pub env_file: Option<String>,
    /// The warning about the first use of each variable that has neither a value nor a default.
    pub unset: BTreeMap<String, Remark>,
}

impl Shared {
    pub(super) fn new() -> Self {
        Self {
            budget: Budget::new(),
            warnings: Vec::new(),
            stored: Variables::default(),
            edits: Edits::new(),
            formulas: Vec::new(),
            env_file: None,
            unset: BTreeMap::new(),
        }
    }

    /// Changes or removes those of the variables that `stack env` has edited.
    pub(super) fn edit(&self, variables: &mut Pairs) {
        for (name, edit) in &self.edits {
            if let (Some(_), Some(value)) = (variables.remove(name), edit) {
                variables.insert(name.clone(), value.clone());
            }
        }
    }

    /// Computes those `kept` values of [`Self::env_file`] again that were made from a variable which
    /// `stack env` has changed. A URL thus follows its password even where their file is missing.
    ///
    /// Other inputs, such as `USER`, keep the values of the machine that had the file.
    pub(super) fn follow_formulas(&mut self, kept: &mut Pairs) -> Result<()> {
        if self.edits.is_empty() {
            return Ok(());
        }

        // An `env_file` may refer to the project's variables, which are computed first.
        let mut changed = self.edits.clone();
        let of_project = self.formulas.iter().filter(|formula| formula.file.is_none());
        for Formula { name, value, .. } in of_project.filter(|_formula| self.env_file.is_some()) {
            if !kept.contains_key(name) {
                changed.entry(name.clone()).or_insert_with(|| Some(value.clone()));
            }
        }

        for mut formula in self.stored.formulas.clone() {
            let name = &formula.name;
            if formula.file != self.env_file
                || kept.get(name) != Some(&formula.value)
                || changed.contains_key(name)
            {
                continue;
            }

            for (key, value) in &mut formula.inputs {
                *value = changed.get(key).unwrap_or(value).clone();
            }
            let lookup = |key: &str| formula.inputs.get(key).cloned().flatten();
            let value = self.expand(&formula.template, "", name, &lookup)?;

            if value != formula.value {
                kept.insert(name.clone(), value.clone());
                changed.insert(name.clone(), Some(value.clone()));
                self.formulas.push(Formula { value, ..formula });
            }
        }
        Ok(())
    }

    /// Returns the variables that `stack env` has set.
    pub(super) fn set_by_edits(&self) -> Pairs {
        self.edits.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect()
    }

    pub(super) fn unset_warnings(&self) -> Vec<Remark> {
        self.unset.values().cloned().collect()
    }

    /// Interpolates the values of a tree. Keys stay as they are.
    pub(super) fn interpolate(
        &mut self,
        node: &mut Node,
        path: &str,
        env: &Environment,
    ) -> Result<()> {
        match &mut node.content {
            Content::Scalar(Value::String(text)) if text.contains('$') => {
                let asked = RefCell::new(BTreeSet::new());
                let lookup = |key: &str| {
                    asked.borrow_mut().insert(key.to_owned());
                    env.get(key).cloned()
                };
                *text = self.expand(text, path, &node.at.describe(path), &lookup)?;

                let mut asked = asked.into_inner();
                asked.remove(PROJECT_NAME);
                if !asked.is_empty() {
                    let is_used =
                        |key: &&String| env.get(key).is_some_and(|value| !value.is_empty());
                    node.at.variables = joined(asked.iter().filter(is_used));
                    node.at.lacking = joined(asked.iter().filter(|key| !env.has(key)));
                }
            }
            Content::List(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.interpolate(item, &format!("{path}[{index}]"), env)?;
                }
            }
            Content::Map(map) => {
                for (key, value) in map {
                    self.interpolate(value, &join(path, key), env)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn expand(&mut self, text: &str, path: &str, place: &str, lookup: Lookup) -> Result<String> {
        let mut template = Template { shared: self, path, place, lookup, rest: text };
        template.read(0, true).map_err(|error| anyhow!("{place}: {error}"))
    }

    /// Returns the value of a line of an environment file, and notes what it was made from.
    fn expand_line(
        &mut self,
        name: &str,
        template: &str,
        place: &str,
        outer: Lookup,
    ) -> Result<String> {
        let stored = std::mem::take(&mut self.stored.project);
        let inputs = RefCell::new(BTreeMap::new());
        let lookup = |key: &str| {
            let value = outer(key).or_else(|| stored.get(key).cloned());
            inputs.borrow_mut().insert(key.to_owned(), value.clone());
            value
        };
        let value = self.expand(template, "", place, &lookup)?;
        self.stored.project = stored;

        let inputs = inputs.into_inner();
        if !inputs.is_empty() {
            let [name, template] = [name, template].map(str::to_owned);
            let file = self.env_file.clone();
            self.formulas.push(Formula { file, name, template, inputs, value: value.clone() });
        }
        Ok(value)
    }

    /// Adds the variables of an environment file to `into`, and returns them. In values, `outer` takes
    /// precedence over `into`. A `raw` file has no quotes, inline comments or variables.
    pub(super) fn read_env(
        &mut self,
        file: &str,
        text: &str,
        raw: bool,
        outer: Lookup,
        into: &mut Pairs,
    ) -> Result<Pairs> {
        let mut entries = Pairs::new();
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let mut rest = text.as_str();
        let mut at = Position { file: file.into(), line: 1, ..Position::default() };
        let mut counted = 0;
        loop {
            rest = rest.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
            let offset = text.len() - rest.len();
            at.line += text[counted..offset].matches('\n').count();
            counted = offset;

            if rest.is_empty() {
                return Ok(entries);
            }
            if rest.starts_with('#') {
                rest = split_line(rest).1;
                continue;
            }

            let (key, after) = env_key(rest).map_err(|e| anyhow!("{}: {e}", at.describe("")))?;
            let place = at.describe(key);
            let value = match after.strip_prefix(['=', ':']) {
                None => {
                    rest = after;
                    outer(key)
                }
                Some(after) if raw => {
                    rest = split_line(after).1;
                    Some(split_line(after).0.to_owned())
                }
                Some(after) => {
                    let template;
                    (template, rest) = env_value(after).map_err(|e| anyhow!("{place}: {e}"))?;
                    let lookup = |key: &str| outer(key).or_else(|| into.get(key).cloned());
                    Some(self.expand_line(key, &template, &place, &lookup)?)
                }
            };

            if let Some(value) = self.edits.get(key).cloned().unwrap_or(value) {
                self.budget.spend(128 + value.len()).map_err(|e| anyhow!("{place}: {e}"))?;
                into.insert(key.to_owned(), value.clone());
                entries.insert(key.to_owned(), value);
            }
        }
    }
}

fn joined<'a>(names: impl Iterator<Item = &'a String>) -> Option<Arc<str>> {
    let names = Vec::from_iter(names.map(String::as_str));
    (!names.is_empty()).then(|| names.join(",").into())
}

fn split_line(text: &str) -> (&str, &str) {
    split_while(text, |letter| letter != '\n')
}

fn is_blank(letter: char) -> bool {
    letter.is_whitespace() && letter != '\n'
}

/// Returns the name, and the text from the separator or the end of the line on.
fn env_key(text: &str) -> Result<(&str, &str), &'static str> {
    let exported = text.strip_prefix("export").filter(|rest| rest.starts_with(is_blank));
    let text = exported.unwrap_or(text).trim_start_matches(is_blank);
    let (key, rest) = split_while(text, |c| c.is_alphanumeric() || "_.-[]/".contains(c));
    let rest = rest.trim_start_matches(is_blank);
    if key.is_empty() || !(rest.is_empty() || rest.starts_with(['=', ':', '\n'])) {
        return Err("expected NAME=VALUE, or a comment that starts with #");
    }
    Ok((key, rest))
}

/// Returns a value as a template, and the text after it.
fn env_value(text: &str) -> Result<(String, &str), &'static str> {
    let text = text.trim_start_matches(is_blank);
    let Some(quote) = text.chars().next().filter(|letter| matches!(letter, '"' | '\'')) else {
        let (line, rest) = split_line(text);
        return Ok((line.split(" #").next().unwrap_or(line).trim_end().to_owned(), rest));
    };

    let mut value = String::new();
    let mut letters = text[1..].chars();
    loop {
        match letters.next().ok_or("the closing quote is missing")? {
            letter if letter == quote => break,
            '\\' => match (letters.next().ok_or("the closing quote is missing")?, quote) {
                (letter, _) if letter == quote => value.push(quote),
                ('n', '"') => value.push('\n'),
                ('r', '"') => value.push('\r'),
                ('t', '"') => value.push('\t'),
                ('\\', '"') => value.push('\\'),
                ('$', '"') => value.push_str("$$"),
                (letter, _) => value.extend(['\\', letter]),
            },
            letter => value.push(letter),
        }
    }

    let (trailing, rest) = split_line(letters.as_str());
    if !trailing.trim().is_empty() && !trailing.trim().starts_with('#') {
        return Err(
            "text follows the closing quote: write a quote inside the value as \\\" or \\'",
        );
    }
    Ok((if quote == '"' { value } else { value.replace('$', "$$") }, rest))
}

struct Template<'a> {
    shared: &'a mut Shared,
    path: &'a str,
    place: &'a str,
    lookup: Lookup<'a>,
    rest: &'a str,
}

/// Why the variables in a text cannot be replaced.
#[derive(Debug, thiserror::Error)]
enum TemplateError {
    #[error(
        "expected ${{NAME}}, ${{NAME:-default}}, ${{NAME:+other}} or ${{NAME:?message}}; \
         write $$ for a literal $"
    )]
    Malformed,
    #[error("variables are nested more than {NESTING_MAX} deep")]
    TooDeep,
    #[error("the variable {name} needs a value: {advice}")]
    Required { name: String, advice: String },
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}

impl<'a> Template<'a> {
    /// Reads to the end, or when nested past the closing brace. A branch that is not `live` is
    /// only skipped: its variables need not be set.
    fn read(&mut self, depth: usize, live: bool) -> Result<String, TemplateError> {
        if depth > NESTING_MAX {
            return Err(TemplateError::TooDeep);
        }

        let mut out = String::new();
        let mut braces = 0usize;
        while let Some(letter) = self.rest.chars().next() {
            self.rest = &self.rest[letter.len_utf8()..];
            match letter {
                '$' if self.eat("$") => out.push('$'),
                '$' if self.eat("{") => out += &self.braced(depth, live)?,
                '$' => match self.name() {
                    "" => out.push('$'),
                    name => out += &self.plain(name, live)?,
                },
                '}' if depth > 0 && braces == 0 => return Ok(out),
                _ => {
                    braces += usize::from(letter == '{');
                    braces = braces.saturating_sub(usize::from(letter == '}'));
                    out.push(letter);
                }
            }
        }
        if depth == 0 { Ok(out) } else { Err(TemplateError::Malformed) }
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn name(&mut self) -> &'a str {
        if self.rest.starts_with(|letter: char| letter.is_ascii_digit()) {
            return "";
        }
        let name;
        (name, self.rest) = split_while(self.rest, |c| c.is_ascii_alphanumeric() || c == '_');
        name
    }

    fn value(&self, name: &str) -> Result<Option<String>, TooLarge> {
        let value = (self.lookup)(name);
        self.shared.budget.spend(value.as_ref().map_or(0, String::len))?;
        Ok(value)
    }

    fn plain(&mut self, name: &str, live: bool) -> Result<String, TemplateError> {
        let value = self.value(name)?;
        if value.is_none() && live {
            self.shared.unset.entry(name.to_owned()).or_insert_with(|| {
                let text =
                    format!("{}: the variable {name} is not set, so it is empty", self.place);
                Remark::new(self.path, text)
            });
        }
        Ok(value.unwrap_or_default())
    }

    fn braced(&mut self, depth: usize, live: bool) -> Result<String, TemplateError> {
        let name = self.name();
        if name.is_empty() {
            return Err(TemplateError::Malformed);
        }
        if self.eat("}") {
            return self.plain(name, live);
        }

        let empty_is_unset = self.eat(":");
        let value = self.value(name)?.filter(|value| !(empty_is_unset && value.is_empty()));
        let Some(operator) = ["-", "+", "?"].into_iter().find(|sign| self.eat(sign)) else {
            return Err(TemplateError::Malformed);
        };

        let operand = self.read(depth + 1, live && value.is_some() == (operator == "+"))?;
        match (operator, value) {
            ("+", Some(_)) | ("-", None) => Ok(operand),
            ("?", None) if live => {
                let advice =
                    if operand.is_empty() { "export it or set it in .env" } else { &operand };
                Err(TemplateError::Required { name: name.to_owned(), advice: advice.to_owned() })
            }
            (_, value) => Ok(value.unwrap_or_default()),
        }
    }
}
