//! Output options that only `get` has: JSONPath, Go templates, custom columns and `--sort-by`.

use std::cmp::Ordering;
use std::io;
use std::str::FromStr;

use crate::cli::ctl::output::go_template::{GoTemplate, InvalidTemplate};
use crate::cli::ctl::output::{ColumnWidths, OutputFormat, UnknownFormat};
use crate::object::Value;
use crate::object::jsonpath::{Template, relaxed};
use crate::object::patch::go_print;
use crate::object::quantity::Quantity;
use crate::stdx::sort::StableSort;

/// The value of `get --output`.
#[derive(Clone, Debug)]
pub enum Output {
    /// A format that all commands support.
    Standard(OutputFormat),
    /// YAML with brackets and quoted strings: `-o kyaml`.
    Kyaml,
    /// Prints the result of a JSONPath template: `-o jsonpath=TEMPLATE`.
    Path(Template),
    /// Prints the result of a Go template: `-o go-template=TEMPLATE`.
    Go(GoTemplate),
    /// Prints a table with one JSONPath per column: `-o custom-columns=HEADER:PATH,…`.
    Columns(Vec<(String, Template)>),
}

impl Default for Output {
    fn default() -> Self {
        Self::Standard(OutputFormat::Table)
    }
}

/// Why a value of `get --output` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    #[error("{path}: {error}")]
    Unreadable { path: String, error: io::Error },
    #[error("template format specified but no template given; use -o {format}=…")]
    NoTemplate { format: String },
    #[error("unexpected custom-columns spec: {0}, expected <header>:<json-path-expr>")]
    InvalidColumn(String),
    #[error("invalid template: one line of headings and one line of paths are expected")]
    InvalidColumnsFile,
    /// The message of the JSONPath parser.
    #[error("{0}")]
    JsonPath(String),
    #[error(transparent)]
    GoTemplate(#[from] InvalidTemplate),
    #[error(transparent)]
    UnknownFormat(#[from] UnknownFormat),
}

impl FromStr for Output {
    type Err = OutputError;

    fn from_str(text: &str) -> Result<Self, OutputError> {
        let (name, rest) = text.split_once('=').unwrap_or((text, ""));

        Ok(match name {
            "jsonpath" | "custom-columns" | "go-template" | "template" if rest.is_empty() => {
                return Err(OutputError::NoTemplate { format: name.to_owned() });
            }
            "kyaml" => Self::Kyaml,
            "jsonpath" => Self::Path(parse_jsonpath(rest)?),
            "jsonpath-file" => Self::Path(parse_jsonpath(&read_template(rest)?)?),
            "custom-columns" => Self::Columns(parse_columns(rest)?),
            "custom-columns-file" => Self::Columns(parse_columns_file(&read_template(rest)?)?),
            "go-template" | "template" => Self::Go(GoTemplate::parse(rest)?),
            "go-template-file" | "templatefile" => {
                Self::Go(GoTemplate::parse(&read_template(rest)?)?)
            }
            _ => Self::Standard(text.parse()?),
        })
    }
}

/// The value of an `--output` flag that `--template` may complete.
#[derive(Clone, Debug)]
pub enum OutputFlag {
    Complete(Output),
    /// The name of a format without its template.
    Format(String),
}

impl FromStr for OutputFlag {
    type Err = OutputError;

    fn from_str(text: &str) -> Result<Self, OutputError> {
        match text.parse::<Output>() {
            Err(OutputError::NoTemplate { format }) => Ok(Self::Format(format)),
            parsed => parsed.map(Self::Complete),
        }
    }
}

impl OutputFlag {
    pub fn complete(flag: Option<&Self>, template: Option<&str>) -> anyhow::Result<Output> {
        Ok(match (flag, template) {
            (None, None) => Output::default(),
            (None, Some(template)) => Output::Go(GoTemplate::parse(template)?),
            (Some(Self::Format(format)), _) => {
                format!("{format}={}", template.unwrap_or_default()).parse()?
            }
            (Some(Self::Complete(output)), None) => output.clone(),
            (Some(Self::Complete(_)), Some(_)) => {
                anyhow::bail!("--template goes with -o go-template or -o jsonpath")
            }
        })
    }
}

fn read_template(path: &str) -> Result<String, OutputError> {
    match crate::stdx::encoding::text::read(path) {
        Ok(text) => Ok(text.replace("\r\n", "\n")),
        Err(error) => Err(OutputError::Unreadable { path: path.to_owned(), error }),
    }
}

fn parse_jsonpath(text: &str) -> Result<Template, OutputError> {
    Template::parse(text).map_err(OutputError::JsonPath)
}

/// Parses `HEADER:PATH,…`.
fn parse_columns(text: &str) -> Result<Vec<(String, Template)>, OutputError> {
    text.split(',')
        .map(|part| match part.split_once(':') {
            Some((header, path)) => parse_column(header, path),
            None => Err(OutputError::InvalidColumn(part.to_owned())),
        })
        .collect()
}

/// Parses a line of headers and a line of paths.
fn parse_columns_file(text: &str) -> Result<Vec<(String, Template)>, OutputError> {
    let mut lines = text.lines().map(str::split_whitespace);
    let (headers, paths) = lines.next().zip(lines.next()).ok_or(OutputError::InvalidColumnsFile)?;
    headers.zip(paths).map(|(header, path)| parse_column(header, path)).collect()
}

fn parse_column(header: &str, path: &str) -> Result<(String, Template), OutputError> {
    Ok((header.to_owned(), relaxed(path).map_err(OutputError::JsonPath)?))
}

/// Renders one row per object, preceded by a header row if `with_header` is set.
pub fn table(
    columns: &[(String, Template)],
    objects: &[Value],
    with_header: bool,
) -> anyhow::Result<String> {
    let mut rows = Vec::new();
    if with_header {
        rows.push(columns.iter().map(|(name, _)| name.clone()).collect());
    }

    for object in objects {
        let cells = columns.iter().map(|(_, path)| cell(path, object));
        rows.push(cells.collect::<anyhow::Result<_>>()?);
    }
    Ok(ColumnWidths::default().lines(&rows))
}

fn cell(path: &Template, object: &Value) -> anyhow::Result<String> {
    let found = path.find(object).map_err(anyhow::Error::msg)?;
    let values: Vec<String> = found.into_iter().map(go_print).collect();
    Ok(if values.is_empty() { "<none>".to_owned() } else { values.join(",") })
}

/// Sorts `items` by the value at `path` in each item's object. Items without a value come first.
pub fn sort_by_jsonpath<T>(
    items: &mut [T],
    object: impl Fn(&T) -> &Value,
    path: &Template,
) -> anyhow::Result<()> {
    let mut found = false;
    for item in items.iter() {
        found |= !path.find(object(item)).map_err(anyhow::Error::msg)?.is_empty();
    }
    anyhow::ensure!(found || items.is_empty(), "couldn't find any field with that path");

    let key = |item: &T| {
        path.find(object(item)).ok().and_then(|found| found.first().map(|&value| value.clone()))
    };
    let mut keyed: Vec<(Option<Value>, usize)> =
        items.iter().enumerate().map(|(index, item)| (key(item), index)).collect();
    keyed.sort_stable_by(|(a, _), (b, _)| match (a, b) {
        (Some(a), Some(b)) => compare_values(a, b),
        (a, b) => a.is_some().cmp(&b.is_some()),
    });

    // Reorder `items` in place by swapping, so that `T` need not be `Clone`.
    let mut destinations = vec![0; keyed.len()];
    keyed.iter().enumerate().for_each(|(to, (_, from))| destinations[*from] = to);
    for index in 0..destinations.len() {
        while destinations[index] != index {
            let to = destinations[index];
            items.swap(index, to);
            destinations.swap(index, to);
        }
    }
    Ok(())
}

fn compare_values(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::String(a), Value::String(b)) => {
            let quantities = Quantity::parse(a).ok().zip(Quantity::parse(b).ok());
            match quantities {
                Some((a, b)) => a.as_f64().total_cmp(&b.as_f64()),
                None => natural_cmp(a, b),
            }
        }
        (Value::Number(a), Value::Number(b)) => {
            a.as_f64().unwrap_or(0.0).total_cmp(&b.as_f64().unwrap_or(0.0))
        }
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (a, b) => go_print(a).cmp(&go_print(b)),
    }
}

/// Compares strings in natural order: `a2` before `a10`.
fn natural_cmp(mut a: &str, mut b: &str) -> Ordering {
    let digits =
        |text: &str| text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    loop {
        let number_a = digits(a);
        let number_b = digits(b);
        if number_a > 0 && number_b > 0 {
            let left = a[..number_a].trim_start_matches('0');
            let right = b[..number_b].trim_start_matches('0');
            let by_number = left.len().cmp(&right.len()).then(left.cmp(right));
            if by_number != Ordering::Equal {
                return by_number;
            }
            a = &a[number_a..];
            b = &b[number_b..];
            continue;
        }

        let Some((left, right)) = a.chars().next().zip(b.chars().next()) else {
            return a.len().cmp(&b.len());
        };
        if left != right {
            return left.cmp(&right);
        }
        a = &a[left.len_utf8()..];
        b = &b[right.len_utf8()..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn custom_columns_print_jsonpath_results() {
        let Output::Columns(columns) =
            "custom-columns=NAME:.metadata.name,IMAGES:spec.c[*].i".parse().unwrap()
        else {
            panic!("no columns");
        };
        let objects = [
            json!({"metadata": {"name": "a"}, "spec": {"c": [{"i": "x"}, {"i": "y"}]}}),
            json!({"metadata": {"name": "b"}}),
        ];
        let text = table(&columns, &objects, true).unwrap();
        assert_eq!(text, "NAME   IMAGES\na      x,y\nb      <none>\n");
        for invalid in ["jsonpath", "custom-columns=X", "go-template={{.x", "go-template", "xml"] {
            assert!(invalid.parse::<Output>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn sorts_strings_naturally_and_quantities_numerically() {
        let sorted = |keys: Vec<Value>| {
            let mut objects: Vec<Value> = keys.into_iter().map(|key| json!({ "k": key })).collect();
            objects.push(json!({}));
            sort_by_jsonpath(&mut objects, |value| value, &relaxed(".k").unwrap()).unwrap();
            objects
                .into_iter()
                .filter_map(|mut value| value.get_mut("k").map(Value::take))
                .collect()
        };
        let keys: Vec<Value> = sorted(vec![json!("a10"), json!("a2"), json!("a1")]);
        assert_eq!(keys, [json!("a1"), json!("a2"), json!("a10")]);
        let keys: Vec<Value> = sorted(vec![json!("1Gi"), json!("200Mi"), json!("3")]);
        assert_eq!(keys, [json!("3"), json!("200Mi"), json!("1Gi")]);
        let keys: Vec<Value> = sorted(vec![json!(10), json!(9)]);
        assert_eq!(keys, [json!(9), json!(10)]);
    }
}
