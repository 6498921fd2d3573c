//! The Go templates in the labels and annotations of alerting rules.
//!
//! Any namespace may supply one, so time, iterations, queries, memory and string lengths are limited.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gotmpl::parse::{CommandNode, Expr, ListNode, Node, Parser, PipeNode};
use gotmpl::{FuncMap, TemplateError, Value as Go, ValueFunc};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::Shared;
use super::template_functions::{self as functions, FunctionError, Regexes, TEXT_BYTES_MAX};
use crate::observability::monitoring::promql::{self, Value};
use crate::observability::monitoring::scope::Scope;
use crate::observability::monitoring::storage::Labels;
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

const VARIABLES: &str = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}\
                         {{$externalURL := .ExternalURL}}{{$value := .Value}}";
const NAME: &str = "alert";
/// A function around every field, which gives "" for a label that is missing.
const OR_EMPTY: &str = "orEmpty";
/// The functions that depend on the evaluation.
const CONTEXT_FUNCTIONS: [&str; 6] =
    ["query", "match", "reReplaceAll", "now", "externalURL", "pathPrefix"];
/// The built-in functions whose results take no memory of their own.
const PLAIN_BUILT_INS: [&str; 11] =
    ["and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "len", "index"];
const ITERATIONS_MAX: u64 = 2000;
/// Limits for all templates in one evaluation of a rule.
const TIME_MAX: Duration = Duration::from_secs(10);
const QUERIES_MAX: usize = 200;
const QUERY_BYTES_MAX: usize = 16 * MIB;
/// The limit on the results of all function calls for one text, because variables can keep each of them.
const RESULT_BYTES_MAX: usize = 16 * MIB;
/// The memory of a sample and of one of its labels as template values, without their texts.
const SAMPLE_BYTES: usize = 1024;
const LABEL_BYTES: usize = 128;
/// The memory of a node or operand in a tree, and of each byte of the text in its names and strings.
const NODE_BYTES: usize = 400;
const TREE_BYTES_PER_BYTE: usize = 16;

/// Why a text cannot be used as a template.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error("longer than {} KiB", TEXT_BYTES_MAX >> 10)]
    TooLong,
    #[error("{}", describe_error(.0))]
    Syntax(#[from] TemplateError),
    #[error("the actions define, template and block are not supported")]
    UnsupportedAction,
    #[error("function {0:?} is not supported")]
    UnknownFunction(String),
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
}

#[derive(Debug)]
pub(super) enum Template {
    Literal(String),
    Parsed(ListNode),
}

impl Template {
    pub(super) fn parse(text: &str, charge: &mut Charge) -> Result<Self, ParseError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(ParseError::TooLong);
        }
        if !text.contains("{{") {
            return Ok(Self::Literal(text.to_owned()));
        }

        charge.add_each(text.len(), TREE_BYTES_PER_BYTE)?;
        let source = format!("{VARIABLES}{text}");
        let (mut tree, _) = Parser::new(&source, "{{", "}}").and_then(Parser::parse)?;

        // The limit on the length bounds the number of nodes, which is known only now.
        let mut nodes = 0;
        prepare_list(&mut tree, &mut nodes)?;
        charge.add_each(nodes, NODE_BYTES)?;
        Ok(Self::Parsed(tree))
    }
}

fn describe_error(error: &TemplateError) -> String {
    match error {
        TemplateError::Parse { line, message, .. } | TemplateError::Lex { line, message, .. } => {
            format!("line {line}: {message}")
        }
        other => other.to_string(),
    }
}

/// Refuses what cannot run, wraps fields in [`OR_EMPTY`], and counts the nodes.
fn prepare_list(list: &mut ListNode, nodes: &mut usize) -> Result<(), ParseError> {
    *nodes += list.nodes.len();
    for node in &mut list.nodes {
        match node {
            Node::List(inner) => prepare_list(inner, nodes)?,
            Node::Action(action) => prepare_pipe(&mut action.pipe, nodes)?,
            Node::If(branch) | Node::Range(branch) | Node::With(branch) => {
                prepare_pipe(&mut branch.pipe, nodes)?;
                prepare_list(&mut branch.body, nodes)?;
                branch.else_body.iter_mut().try_for_each(|list| prepare_list(list, nodes))?;
            }
            Node::Template(_) | Node::Define(_) => {
                return Err(ParseError::UnsupportedAction);
            }
            Node::Text(_) | Node::Break(_) | Node::Continue(_) => {}
        }
    }
    Ok(())
}

fn prepare_pipe(pipe: &mut PipeNode, nodes: &mut usize) -> Result<(), ParseError> {
    for command in &mut pipe.commands {
        let is_index =
            matches!(&command.args[..], [Expr::Identifier(_, name), ..] if name == "index");
        command.args.iter_mut().try_for_each(|expr| prepare_expr(expr, nodes))?;
        if is_index {
            command.args[0] = Expr::Identifier(command.pos, functions::INDEX.into());
        }
    }
    Ok(())
}

fn prepare_expr(expr: &mut Expr, nodes: &mut usize) -> Result<(), ParseError> {
    *nodes += 1;
    match expr {
        Expr::Pipe(_, pipe) => prepare_pipe(pipe, nodes),
        Expr::Chain(_, inner, _) => prepare_expr(inner, nodes),
        Expr::Identifier(_, name) => {
            let name = name.as_str();
            let is_known = PLAIN_BUILT_INS.contains(&name)
                || CONTEXT_FUNCTIONS.contains(&name)
                || functions::ALL.iter().any(|(known, _)| *known == name);
            is_known.then_some(()).ok_or_else(|| ParseError::UnknownFunction(name.to_owned()))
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
    scope: Scope,
    time: i64,
    deadline: Instant,
    results: HashMap<String, Go>,
    /// The memory of `results`.
    charge: Charge,
}

impl Queries {
    fn run(&mut self, text: &str) -> Result<Go, FunctionError> {
        if let Some(result) = self.results.get(text) {
            return Ok(result.clone());
        }
        if self.results.len() >= QUERIES_MAX {
            return Err(FunctionError::TooManyQueries(QUERIES_MAX));
        }

        let query = Arc::new(promql::parse_with(text, &mut promql::query_compiler())?);
        let result = self.shared.context.querier.instant(query, self.time, &self.scope);
        let result = Handle::current().block_on(self.shared.stop.run_until_cancelled(async {
            tokio::time::timeout_at(self.deadline.into(), result).await.ok()
        }));

        let vector = match result.flatten().ok_or(FunctionError::QueryTimedOut)??.value {
            Value::Vector(vector) => vector,
            Value::Scalar(value) => vec![(Labels::default(), value)],
            _ => return Err(FunctionError::WrongResultType),
        };

        for (labels, _) in &vector {
            let bytes = SAMPLE_BYTES + labels.iter().count() * LABEL_BYTES + labels.byte_len();
            self.charge.add(bytes).map_err(|_| FunctionError::TooManySeries)?;
        }

        let samples = vector.iter().map(|(labels, value)| {
            let labels = labels_value(labels.iter());
            Go::from_entries([
                ("Labels".to_owned(), labels),
                ("Value".to_owned(), Go::Float(*value)),
            ])
        });
        Ok(self.results.entry(text.to_owned()).or_insert(Go::List(samples.collect())).clone())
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

/// Wraps the functions of one evaluation in its limits.
struct CallLimits {
    deadline: Instant,
    /// The memory of the results for the current text.
    results: Arc<Mutex<Charge>>,
}

impl CallLimits {
    fn wrap(
        &self,
        function: impl Fn(&[Go]) -> Result<Go, FunctionError> + Send + Sync + 'static,
    ) -> ValueFunc {
        let deadline = self.deadline;
        let results = self.results.clone();

        Arc::new(move |arguments| {
            if Instant::now() >= deadline {
                return Err(TemplateError::Exec("timed out".to_owned()));
            }

            let value = function(arguments).and_then(functions::check_length);
            let value = value.map_err(|error| TemplateError::Exec(error.to_string()))?;
            match results.lock().add(shallow_size(&value)) {
                Ok(()) => Ok(value),
                Err(exceeded) => Err(TemplateError::Exec(exceeded.to_string())),
            }
        })
    }
}

/// The memory that a function's result does not share with its arguments.
fn shallow_size(value: &Go) -> usize {
    match value {
        Go::String(text) => text.len(),
        Go::List(items) => items.len() * size_of::<Go>(),
        _ => 0,
    }
}

/// Expands the templates of one evaluation of a rule. It blocks while `query` runs.
pub(super) struct Expander {
    engine: gotmpl::Template,
    external_labels: Go,
    external_url: Go,
    limits: CallLimits,
}

impl Expander {
    pub(super) fn new(shared: &Arc<Shared>, scope: Scope, time: i64) -> Self {
        let options = &shared.context.options;
        let deadline = Instant::now() + TIME_MAX;
        let memory = Resource::Bytes("memory for templates");
        let results = Arc::new(Mutex::new(Charge::standalone(memory, RESULT_BYTES_MAX)));
        let limits = CallLimits { deadline, results };

        let mut all: FuncMap = (functions::ALL.iter())
            .map(|(name, function)| ((*name).to_owned(), limits.wrap(*function)))
            .collect();

        let queries = Mutex::new(Queries {
            shared: shared.clone(),
            scope,
            time,
            deadline,
            results: HashMap::new(),
            charge: Charge::standalone(memory, QUERY_BYTES_MAX),
        });
        let query = limits.wrap(move |all| queries.lock().run(functions::texts::<1>(all)?[0]));
        all.insert("query".to_owned(), query);

        let for_match = Arc::new(Mutex::new(Regexes::new(deadline)));
        let for_replace = for_match.clone();
        all.insert("match".to_owned(), limits.wrap(move |all| for_match.lock().is_match(all)));
        let replace = limits.wrap(move |all| for_replace.lock().replace_all(all));
        all.insert("reReplaceAll".to_owned(), replace);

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
            limits,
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
            Template::Parsed(_) if Instant::now() >= self.limits.deadline => {
                Err("timed out".to_owned())
            }
            Template::Parsed(tree) => {
                self.limits.results.lock().release(usize::MAX);
                let engine = self.engine.clone().add_parse_tree(NAME, tree.clone());
                let mut text = LimitedText(String::new());
                let result = engine.execute_template_fmt(&mut text, NAME, data);
                result.map(|()| text.0).map_err(|error| match error {
                    TemplateError::Write => FunctionError::TooLong.to_string(),
                    other => other.to_string(),
                })
            }
        };

        result.unwrap_or_else(|error| format!("<error expanding template: {error}>"))
    }
}
