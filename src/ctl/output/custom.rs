//! What `get` prints of objects besides the usual forms: paths, columns of one's own, an order.
//!
//! Why apart from the usual forms: these are templates that carry text, and only `get` has them.

use std::cmp::Ordering;
use std::str::FromStr;

use crate::ctl::output::go_template::GoTemplate;
use crate::ctl::output::{Columns, Form};
use crate::object::Value;
use crate::object::jsonpath::{Template, relaxed};
use crate::object::patch::go_print;
use crate::object::quantity::Quantity;

/// The forms of `get -o`.
#[derive(Clone, Debug)]
pub enum Output {
    /// One that every verb has.
    Usual(Form),
    /// `jsonpath=TEMPLATE`
    Path(Template),
    /// `go-template=TEMPLATE`
    Go(GoTemplate),
    /// `custom-columns=HEADING:PATH,…`
    Columns(Vec<(String, Template)>),
}

impl Default for Output {
    fn default() -> Self {
        Self::Usual(Form::Table)
    }
}

impl FromStr for Output {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, rest) = text.split_once('=').unwrap_or((text, ""));
        let file = || std::fs::read_to_string(rest).map_err(|error| format!("{rest}: {error}"));
        match name {
            "jsonpath" if !rest.is_empty() => Ok(Self::Path(Template::parse(rest)?)),
            "jsonpath-file" => Ok(Self::Path(Template::parse(&file()?)?)),
            "custom-columns" if !rest.is_empty() => {
                let column = |part: &str| {
                    let (heading, path) = part.split_once(':').ok_or_else(|| {
                        format!(
                            "unexpected custom-columns spec: {part}, expected \
                             <header>:<json-path-expr>"
                        )
                    })?;
                    Ok((heading.to_owned(), relaxed(path)?))
                };
                Ok(Self::Columns(rest.split(',').map(column).collect::<Result<_, String>>()?))
            }
            "custom-columns-file" => {
                let text = file()?;
                let mut lines = text.lines().map(|line| line.split_whitespace());
                let (headings, paths) = lines.next().zip(lines.next()).ok_or(
                    "invalid template: one line of headings and one line of paths are expected",
                )?;
                let pairs = headings.zip(paths);
                let columns = pairs.map(|(name, path)| Ok((name.to_owned(), relaxed(path)?)));
                Ok(Self::Columns(columns.collect::<Result<_, String>>()?))
            }
            "go-template" | "template" if !rest.is_empty() => {
                Ok(Self::Go(GoTemplate::parse(rest)?))
            }
            "go-template-file" | "templatefile" => Ok(Self::Go(GoTemplate::parse(&file()?)?)),
            "jsonpath" | "custom-columns" | "go-template" | "template" => {
                Err(format!("template format specified but no template given; use -o {name}=…"))
            }
            _ => Ok(Self::Usual(text.parse()?)),
        }
    }
}

/// A line for each object, with a heading unless it is not wanted.
pub fn table(
    columns: &[(String, Template)],
    objects: &[Value],
    heading: bool,
) -> Result<String, String> {
    let mut rows = Vec::new();
    if heading {
        rows.push(columns.iter().map(|(name, _)| name.clone()).collect());
    }
    for object in objects {
        let cell = |(_, path): &(String, Template)| {
            let found = path.find(object)?;
            let shown = found.into_iter().map(go_print).collect::<Vec<_>>();
            Ok(if shown.is_empty() { "<none>".to_owned() } else { shown.join(",") })
        };
        rows.push(columns.iter().map(cell).collect::<Result<Vec<_>, String>>()?);
    }
    Ok(Columns::default().lines(&rows))
}

/// Puts things in the order of what a path finds in the object of each; what lacks it comes first.
pub fn sort<T>(
    things: &mut [T],
    object: impl Fn(&T) -> &Value,
    path: &Template,
) -> anyhow::Result<()> {
    let mut found = false;
    for thing in things.iter() {
        found |= !path.find(object(thing)).map_err(anyhow::Error::msg)?.is_empty();
    }
    anyhow::ensure!(found || things.is_empty(), "couldn't find any field with that path");
    let key = |thing: &T| {
        path.find(object(thing)).ok().and_then(|found| found.first().map(|&one| one.clone()))
    };
    let mut keyed: Vec<(Option<Value>, usize)> =
        things.iter().enumerate().map(|(at, thing)| (key(thing), at)).collect();
    keyed.sort_by(|(a, _), (b, _)| match (a, b) {
        (Some(a), Some(b)) => order(a, b),
        (a, b) => a.is_some().cmp(&b.is_some()),
    });
    // Where each thing goes: cycles of swaps need no clones.
    let mut places = vec![0; keyed.len()];
    keyed.iter().enumerate().for_each(|(to, (_, from))| places[*from] = to);
    for at in 0..places.len() {
        while places[at] != at {
            let to = places[at];
            things.swap(at, to);
            places.swap(at, to);
        }
    }
    Ok(())
}

fn order(a: &Value, b: &Value) -> Ordering {
    match (a, b) {
        (Value::String(a), Value::String(b)) => {
            let amounts = Quantity::parse(a).ok().zip(Quantity::parse(b).ok());
            match amounts {
                Some((a, b)) => a.as_f64().total_cmp(&b.as_f64()),
                None => natural(a, b),
            }
        }
        (Value::Number(a), Value::Number(b)) => {
            a.as_f64().unwrap_or(0.0).total_cmp(&b.as_f64().unwrap_or(0.0))
        }
        (Value::Bool(a), Value::Bool(b)) => a.cmp(b),
        (a, b) => go_print(a).cmp(&go_print(b)),
    }
}

/// Texts with numbers in them as people order them: a2 before a10.
fn natural(mut a: &str, mut b: &str) -> Ordering {
    let digits =
        |text: &str| text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    loop {
        let (number_a, number_b) = (digits(a), digits(b));
        if number_a > 0 && number_b > 0 {
            let (left, right) =
                (a[..number_a].trim_start_matches('0'), b[..number_b].trim_start_matches('0'));
            let by_number = left.len().cmp(&right.len()).then(left.cmp(right));
            if by_number != Ordering::Equal {
                return by_number;
            }
            (a, b) = (&a[number_a..], &b[number_b..]);
            continue;
        }
        let (Some(left), Some(right)) = (a.chars().next(), b.chars().next()) else {
            return a.len().cmp(&b.len());
        };
        if left != right {
            return left.cmp(&right);
        }
        (a, b) = (&a[left.len_utf8()..], &b[right.len_utf8()..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn columns_show_what_paths_find() {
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
        for wrong in ["jsonpath", "custom-columns=X", "go-template={{.x", "go-template", "xml"] {
            assert!(wrong.parse::<Output>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn things_are_sorted_as_people_read_them() {
        let sorted = |keys: Vec<Value>| {
            let mut objects: Vec<Value> = keys.into_iter().map(|key| json!({ "k": key })).collect();
            objects.push(json!({}));
            sort(&mut objects, |one| one, &relaxed(".k").unwrap()).unwrap();
            objects.into_iter().filter_map(|mut one| one.get_mut("k").map(Value::take)).collect()
        };
        let keys: Vec<Value> = sorted(vec![json!("a10"), json!("a2"), json!("a1")]);
        assert_eq!(keys, [json!("a1"), json!("a2"), json!("a10")]);
        let keys: Vec<Value> = sorted(vec![json!("1Gi"), json!("200Mi"), json!("3")]);
        assert_eq!(keys, [json!("3"), json!("200Mi"), json!("1Gi")]);
        let keys: Vec<Value> = sorted(vec![json!(10), json!(9)]);
        assert_eq!(keys, [json!(9), json!(10)]);
    }
}
