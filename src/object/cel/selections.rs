//! Inspects and rewrites the field selections of a checked expression.

use super::Expression;
use super::tree::{ExpressionKind, Node};
use super::types::unescape;

impl Expression {
    /// Makes a selection such as `a.b__dot__c` read the key `b.c`, for values that have no schema.
    /// Returns the fields that are selected directly from a global variable.
    pub(crate) fn unescape_selected_fields(&mut self) -> Vec<String> {
        let mut of_globals = Vec::new();
        let mut pending = vec![&mut self.root];

        while let Some(node) = pending.pop() {
            if let ExpressionKind::Select(operand, field, _) = &mut node.op {
                if let Some(name) = unescape(field) {
                    *field = name.into();
                }
                if matches!(operand.op, ExpressionKind::Global(_)) {
                    of_globals.push(field.to_string());
                }
            }
            pending.extend(children(node));
        }
        of_globals
    }
}

fn children(node: &mut Node) -> Vec<&mut Node> {
    match &mut node.op {
        ExpressionKind::Select(operand, ..) => vec![&mut **operand],
        ExpressionKind::Call { args, .. } => args.iter_mut().collect(),
        ExpressionKind::List(items) => items.iter_mut().map(|item| &mut item.value).collect(),
        ExpressionKind::Map(entries) => {
            entries.iter_mut().flat_map(|(key, item)| [key, &mut item.value]).collect()
        }
        ExpressionKind::Loop(it) => {
            [&mut it.range, &mut it.body].into_iter().chain(&mut it.filter).collect()
        }
        _ => Vec::new(),
    }
}
