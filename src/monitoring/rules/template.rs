//! The Go templates in the labels and annotations of alerting rules.
//!
//! Any namespace may supply one, so time, iterations, queries and the length of every string are limited.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gotmpl::parse::{CommandNode, Expr, ListNode, Node, Parser, PipeNode};
use gotmpl::{FuncMap, TemplateError, Value as Go, ValueFunc};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::Shared;
use super::template_functions::{self as functions, TEXT_BYTES_MAX};
use crate::monitoring::promql::{self, Value};
use crate::monitoring::storage::{Labels, Visibility};

const VARIABLES: &str = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}\
                         {{$externalURL := .ExternalURL}}{{$value := .Value}}";
const NAME: &str = "alert";
/// A function around every field, which gives "" for a label that is missing.
const OR_EMPTY: &str = "orEmpty";
/// The functions that depend on the evaluation.
const CONTEXT_FUNCTIONS: [&str; 4] = ["query", "now", "externalURL", "pathPrefix"];
/// The built-in functions whose results cannot be larger than their arguments.
const PLAIN_BUILT_INS: [&str; 12] =
    ["and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "len", "index", "slice"];
const ITERATIONS_MAX: u64 = 2000;
/// Limits for all templates in one evaluation of a rule.
const TIME_MAX: Duration = Duration::from_secs(10);
const QUERIES_MAX: usize = 200;
const QUERY_BYTES_MAX: usize = 2 << 20;

#[derive(Debug)]
pub(super) enum Template {
    Literal(String),
    Parsed(ListNode),
}

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!("longer than {} KiB", TEXT_BYTES_MAX >> 10));
        }
        if !text.contains("{{") {
            return Ok(Self::Literal(text.to_owned()));
        }
        let source = format!("{VARIABLES}{text}");
        let (mut tree, _) =
            Parser::new(&source, "{{", "}}").and_then(Parser::parse).map_err(describe_error)?;
        prepare_list(&mut tree)?;
        Ok(Self::Parsed(tree))
    }
}

fn describe_error(error: TemplateError) -> String {
    match error {
        TemplateError::Parse { line, message, .. } | TemplateError::Lex { line, message, .. } => {
            format!("line {line}: {message}")
        }
        other => other.to_string(),
    }
}

/// Refuses what cannot run, and wraps fields in [`OR_EMPTY`].
fn prepare_list(list: &mut ListNode) -> Result<(), String> {
    for node in &mut list.nodes {
        match node {
            Node::List(inner) => prepare_list(inner)?,
            Node::Action(action) => prepare_pipe(&mut action.pipe)?,
            Node::If(branch) | Node::Range(branch) | Node::With(branch) => {
                prepare_pipe(&mut branch.pipe)?;
                prepare_list(&mut branch.body)?;
                branch.else_body.iter_mut().try_for_each(prepare_list)?;
            }
            Node::Template(_) | Node::Define(_) => {
                return Err("the actions define, template and block are not supported".to_owned());
            }
            Node::Text(_) | Node::Break(_) | Node::Continue(_) => {}
        }
    }
    Ok(())
}

fn prepare_pipe(pipe: &mut PipeNode) -> Result<(), String> {
    for command in &mut pipe.commands {
        let is_index =
            matches!(&command.args[..], [Expr::Identifier(_, name), ..] if name == "index");
        command.args.iter_mut().try_for_each(prepare_expr)?;
        if is_index {
            command.args[0] = Expr::Identifier(command.pos, functions::INDEX.into());
        }
    }
    Ok(())
}

fn prepare_expr(expr: &mut Expr) -> Result<(), String> {
    match expr {
        Expr::Pipe(_, pipe) => prepare_pipe(pipe),
        Expr::Chain(_, inner, _) => prepare_expr(inner),
        Expr::Identifier(_, name) => {
            let name = name.as_str();
            let is_known = PLAIN_BUILT_INS.contains(&name)
                || CONTEXT_FUNCTIONS.contains(&name)
                || functions::ALL.iter().any(|(known, _)| *known == name);
            is_known.then_some(()).ok_or_else(|| format!("function {name:?} is not supported"))
        }
        Expr::Variable(_, _, fields) if fields.is_empty() => Ok(()),
        Expr::Field(..) | Expr::Variable(..) => {
            let pos = expr.pos();
            let args = vec![Expr::Identifier(pos, OR_EMPTY.into()), expr.clone()];
            let commands = vec![CommandNode { pos, args }];
            *expr = Expr::Pipe(pos, PipeNode { pos, decl: Vec::new(), commands, is_assign: false });
            Ok(())
        }
        _ => Ok(()),
    }
}

fn labels_value<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Go {
    Go::Map(Arc::new(pairs.map(|(name, value)| (name.into(), Go::String(value.into()))).collect()))
}

/// Runs the queries of templates, each text once.
struct Queries {
    shared: Arc<Shared>,
    visibility: Visibility,
    time: i64,
    deadline: Instant,
    /// The results by query, and their size.
    results: Mutex<(HashMap<String, Go>, usize)>,
}

impl Queries {
    fn run(&self, text: &str) -> Result<Go, String> {
        let (results, bytes) = &mut *self.results.lock();
        if let Some(result) = results.get(text) {
            return Ok(result.clone());
        }
        if results.len() >= QUERIES_MAX {
            return Err(format!("the alerts of a rule may run {QUERIES_MAX} different queries"));
        }
        let query = Arc::new(promql::parse(text).map_err(|error| error.to_string())?);
        let result = self.shared.context.querier.instant(query, self.time, &self.visibility);
        let result = Handle::current().block_on(self.shared.stop.run_until_cancelled(async {
            tokio::time::timeout_at(self.deadline.into(), result).await.ok()
        }));
        let vector = match result.flatten().ok_or("the query timed out")??.0 {
            Value::Vector(vector) => vector,
            Value::Scalar(value) => vec![(Labels::default(), value)],
            _ => return Err("the result must be an instant vector or a scalar".to_owned()),
        };
        *bytes += vector.iter().map(|(labels, _)| labels.byte_len()).sum::<usize>();
        if *bytes > QUERY_BYTES_MAX {
            return Err("the queries return too many series".to_owned());
        }
        let samples = vector.iter().map(|(labels, value)| {
            let labels = labels_value(labels.iter());
            Go::from_entries([
                ("Labels".to_owned(), labels),
                ("Value".to_owned(), Go::Float(*value)),
            ])
        });
        Ok(results.entry(text.to_owned()).or_insert(Go::List(samples.collect())).clone())
    }
}

struct LimitedText(String);

impl fmt::Write for LimitedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > TEXT_BYTES_MAX {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}

/// Expands the templates of one evaluation of a rule. It blocks while `query` runs.
pub(super) struct Expander {
    engine: gotmpl::Template,
    external_labels: Go,
    external_url: Go,
    deadline: Instant,
}

impl Expander {
    pub(super) fn new(shared: &Arc<Shared>, visibility: Visibility, time: i64) -> Self {
        let (options, deadline) = (&shared.context.options, Instant::now() + TIME_MAX);
        let queries = Queries {
            shared: shared.clone(),
            visibility,
            time,
            deadline,
            results: Mutex::default(),
        };
        let timed =
            |function: Box<dyn Fn(&[Go]) -> Result<Go, String> + Send + Sync>| -> ValueFunc {
                Arc::new(move |arguments| match Instant::now() < deadline {
                    true => function(arguments)
                        .and_then(functions::check_length)
                        .map_err(TemplateError::Exec),
                    false => Err(TemplateError::Exec("timed out".to_owned())),
                })
            };
        let mut all: FuncMap = (functions::ALL.iter())
            .map(|(name, function)| ((*name).to_owned(), timed(Box::new(*function))))
            .collect();
        let query = move |arguments: &[Go]| queries.run(functions::texts::<1>(arguments)?[0]);
        all.insert("query".to_owned(), timed(Box::new(query)));
        let external_url = Go::String(options.external_url().into());
        let prefix = options.alert_external_url.as_ref().map_or("", |url| url.path());
        for (name, value) in [
            ("now", Go::Float(time as f64 / 1000.0)),
            ("externalURL", external_url.clone()),
            ("pathPrefix", Go::String(prefix.trim_end_matches('/').into())),
        ] {
            all.insert(name.to_owned(), Arc::new(move |_| Ok(value.clone())));
        }
        let engine = gotmpl::Template::new("").funcs(all).max_range_iters(ITERATIONS_MAX);
        let external = options.alert_external_labels.iter();
        Self {
            engine: engine.func(OR_EMPTY, |arguments| Ok(functions::or_empty(&arguments[0]))),
            external_labels: labels_value(external.map(|(name, value)| (&**name, &**value))),
            external_url,
            deadline,
        }
    }

    /// Returns what the templates see of one result of the rule.
    pub(super) fn data(&self, labels: &Labels, value: f64) -> Go {
        Go::from_entries([
            ("Labels".to_owned(), labels_value(labels.iter())),
            ("ExternalLabels".to_owned(), self.external_labels.clone()),
            ("ExternalURL".to_owned(), self.external_url.clone()),
            ("Value".to_owned(), Go::Float(value)),
        ])
    }

    /// As in Prometheus, a template that fails gives its error as the text, and the alert is still sent.
    pub(super) fn expand(&self, template: &Template, data: &Go) -> String {
        let result = match template {
            Template::Literal(text) => return text.clone(),
            Template::Parsed(_) if Instant::now() >= self.deadline => Err("timed out".to_owned()),
            Template::Parsed(tree) => {
                let engine = self.engine.clone().add_parse_tree(NAME, tree.clone());
                let mut text = LimitedText(String::new());
                let result = engine.execute_template_fmt(&mut text, NAME, data);
                result.map(|()| text.0).map_err(|error| match error {
                    TemplateError::Write => functions::too_long(),
                    other => other.to_string(),
                })
            }
        };
        result.unwrap_or_else(|error| format!("<error expanding template: {error}>"))
    }
}
