//! Parses CEL with limits on nesting depth, and formats compile errors like cel-go.

use ::cel::common::ast::{IdedExpr, SourceInfo};
use ::cel::parser::pratt_parser::{Lexer, TokenKind};

use super::DEPTH_MAX;
use crate::stdx::budget::{Charge, Exceeded, KIB};

/// The cost of the smallest expression, and of each byte for the parser's trees and time.
const BASE_BYTES: usize = 8 * KIB;
const TREE_BYTES_PER_BYTE: usize = 256;
const CODE_POINTS_MAX: usize = 100_000;
/// Maximum length of a source line that is quoted in a compile error.
const SNIPPET_MAX: usize = 16_384;
/// Maximum number of compile errors reported for one expression.
pub(super) const ISSUES_MAX: usize = 20;

/// Why an expression does not compile, in the words of cel-go.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompileError {
    #[error(
        "ERROR: <input>:-1:0: expression code point size exceeds limit: size: {size}, limit \
         {CODE_POINTS_MAX}"
    )]
    TooLong { size: usize },
    /// Syntax or type errors, each with its position and its line of the source.
    #[error("{}", .0.join("\n"))]
    Issues(Vec<String>),
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
    #[error("cannot start a thread for the compiler: {0}")]
    Thread(std::io::Error),
}

impl CompileError {
    fn at(source: &str, offset: usize, message: &str) -> Self {
        Self::Issues(vec![format_error_at_offset(source, offset, message)])
    }
}

/// Parses `source` into a syntax tree, leaving macros unexpanded.
///
/// Uses the `cel` crate's generated parser, because its other parser returns no source positions.
pub(super) fn parse(
    source: &str,
    charge: &mut Charge,
) -> Result<(IdedExpr, SourceInfo), CompileError> {
    let size = source.chars().count();
    if size > CODE_POINTS_MAX {
        return Err(CompileError::TooLong { size });
    }

    charge.add(BASE_BYTES + source.len() * TREE_BYTES_PER_BYTE)?;
    check_tokens(source)?;

    let parser = ::cel::Env::default().parser().max_recursion_depth(DEPTH_MAX as u16);
    parser.parse_with_source_info(source).map_err(|failure| {
        let issues = failure.errors.iter().take(ISSUES_MAX).map(|error| {
            format_compile_error(
                source,
                error.pos.0.max(1) as usize,
                error.pos.1.max(1) as usize,
                &error.msg,
            )
        });
        CompileError::Issues(issues.collect())
    })
}

/// Tracks the syntax tree depth of the expression inside one pair of brackets.
#[derive(Default)]
struct BracketDepth {
    /// The number of operators in the subexpression being scanned. Each adds one level to the syntax
    /// tree.
    operators: usize,
    /// The number of field selections (`.name`) in the operand being scanned.
    selections: usize,
    conditionals: usize,
    /// The syntax tree depth of the deepest operand in the subexpression being scanned.
    operand: usize,
    /// The depth of the deepest bracketed subexpression in the current operand.
    inner: usize,
    deepest: usize,
}

/// Rejects deeply nested expressions before parsing. The parser builds `1 + 1 + ...` iteratively, but
/// dropping the tree recurses and could overflow the stack.
fn check_tokens(source: &str) -> Result<(), CompileError> {
    use TokenKind::*;
    let mut lexer = Lexer::new(source);
    let mut outer = Vec::new();
    let mut level = BracketDepth::default();
    let mut previous = TokComma;

    loop {
        let token = lexer.lex();
        match token.kind {
            TokEnd => return Ok(()),
            // A short expression cannot nest deeply, so let the parser report the invalid token with
            // upstream's message.
            TokError if source.len() < DEPTH_MAX / 2 => return Ok(()),
            TokError => {
                let cause = lexer.get_error().map_or("invalid token", |error| &error.message);
                return Err(CompileError::at(
                    source,
                    token.start,
                    &format!("Syntax error: {cause}"),
                ));
            }
            TokWhitespace | TokComment => continue,
            TokLeftParen | TokLeftBracket | TokLeftBrace => {
                let literal =
                    matches!(previous, TokComma | TokColon | TokLeftParen | TokLeftBracket);
                level.selections += usize::from(token.kind == TokLeftBracket && !literal);
                outer.push(std::mem::take(&mut level));
            }
            TokRightParen | TokRightBracket | TokRightBrace => {
                if let Some(parent) = outer.pop() {
                    level = BracketDepth { inner: parent.inner.max(level.deepest + 1), ..parent };
                }
            }
            TokComma => level = BracketDepth { deepest: level.deepest, ..BracketDepth::default() },
            TokQuestion if previous == TokDot => {}
            TokQuestion | TokColon | TokLogicalAnd | TokLogicalOr => {
                let conditionals = level.conditionals + usize::from(token.kind == TokQuestion);
                level = BracketDepth {
                    conditionals,
                    deepest: level.deepest,
                    ..BracketDepth::default()
                };
            }
            TokDot => level.selections += 1,
            TokNull | TokFalse | TokTrue | TokReservedWord | TokInt | TokUint | TokFloat
            | TokString | TokBytes | TokIdent => {}
            _ => {
                level.operators += 1;
                level.selections = 0;
                level.inner = 0;
            }
        }

        previous = token.kind;
        level.operand = level.operand.max(level.selections + level.inner);
        level.deepest = level.deepest.max(level.conditionals + level.operators + level.operand);
        if level.deepest + outer.len() > DEPTH_MAX {
            return Err(CompileError::at(source, token.start, &nesting_too_deep_message()));
        }
    }
}

pub(super) fn nesting_too_deep_message() -> String {
    format!("expression recursion limit exceeded: {DEPTH_MAX}")
}

/// Formats a compile error at a byte offset of `source`.
pub(super) fn format_error_at_offset(source: &str, offset: usize, message: &str) -> String {
    let before = source.char_indices().take_while(|(at, _)| *at < offset);
    let (line, column) = before.fold((1, 1), |(line, column), (_, character)| match character {
        '\n' => (line + 1, 1),
        _ => (line, column + 1),
    });
    format_compile_error(source, line, column, message)
}

fn format_compile_error(source: &str, line: usize, column: usize, message: &str) -> String {
    let head = format!("ERROR: <input>:{line}:{column}: {message}");
    match source.lines().nth(line - 1).filter(|text| text.len() <= SNIPPET_MAX) {
        Some(text) => {
            format!("{head}\n | {}\n | {}^", text.replace('\t', " "), ".".repeat(column - 1))
        }
        None => head,
    }
}
