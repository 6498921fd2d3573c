//! Compiles users' regular expressions, and charges their cost before it is spent.
//!
//! The syntax is that of Go's `regexp` package, which Kubernetes and Prometheus use. As there, and in
//! nginx, `\w`, `\d`, `\s` and `\b` are ASCII-only.

mod cost;
mod go_syntax;
#[cfg(test)]
mod tests;

use std::ops::Deref;

use regex_automata::meta;
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Hir, Look};

use super::budget::{Charge, Exceeded, KIB};

/// Longer patterns are refused before they are parsed.
pub(crate) const PATTERN_BYTES_MAX: usize = 100_000;
/// The memory of the syntax trees for each byte of a pattern.
const TREE_BYTES_PER_BYTE: usize = 128;
/// The memory of the smallest expression and its caches.
const BASE_BYTES: usize = 3 * KIB;
/// The limit of the one-pass automaton, which makes capturing fast for simple anchored patterns.
const ONE_PASS_BYTES_MAX: usize = 16 * KIB;
/// How many bytes of automaton one capture group adds to a search's cache, as a divisor.
const GROUP_CACHE_DIVISOR: usize = 4;

/// How a pattern is compiled.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    /// The pattern must match the whole text.
    pub anchored: bool,
    pub case_insensitive: bool,
    pub dot_matches_newline: bool,
    /// The memory for a lazy DFA, which is charged too. It makes searches several times faster, and pays
    /// for an expression that sees much text. With zero, or too little for the pattern, there is none.
    pub cache_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// The reason, without the pattern.
    #[error("{0}")]
    Syntax(String),
    #[error("a regular expression may have at most {PATTERN_BYTES_MAX} bytes")]
    TooLong,
    #[error("the regular expression is too large: {0}")]
    TooLarge(#[from] Exceeded),
}

/// A compiled expression. It dereferences to the engine's type, which has the search methods.
///
/// A clone has caches of its own, which are not charged: share an expression with `Arc`.
#[derive(Clone, Debug)]
pub(crate) struct Regex {
    engine: meta::Regex,
    size: usize,
}

impl Regex {
    /// Compiles `pattern`, after adding its cost in bytes to `charge`. Compile time is proportional to that
    /// cost, about 20 ms for each MiB. If the charge is refused, nothing stays added.
    pub(crate) fn compile(
        pattern: &str,
        options: Options,
        charge: &mut Charge,
    ) -> Result<Self, Error> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(Error::TooLong);
        }

        let tree_bytes = pattern.len() * TREE_BYTES_PER_BYTE;
        charge.add(tree_bytes)?;
        let compiled = Self::compile_translated(&go_syntax::translate(pattern), options, charge);
        charge.release(tree_bytes);

        compiled
    }

    fn compile_translated(
        pattern: &str,
        options: Options,
        charge: &mut Charge,
    ) -> Result<Self, Error> {
        let mut parser = ParserBuilder::new().octal(true).build();
        let ast = parser.parse(pattern).map_err(|error| Error::Syntax(error.kind().to_string()))?;

        // A search that captures keeps each group's position for each state.
        let cost = cost::estimate(&ast, options.case_insensitive);
        let search_cache = (cost.bytes / GROUP_CACHE_DIVISOR).saturating_mul(cost.groups + 1);
        let parts = [BASE_BYTES, cost.bytes, cost.folding, search_cache, options.cache_bytes];
        charge.add(parts.into_iter().fold(0, usize::saturating_add))?;

        let mut hir = TranslatorBuilder::new()
            .case_insensitive(options.case_insensitive)
            .dot_matches_new_line(options.dot_matches_newline)
            .build()
            .translate(pattern, &ast)
            .map_err(|error| Error::Syntax(error.kind().to_string()))?;
        if options.anchored {
            hir = Hir::concat(vec![Hir::look(Look::Start), hir, Hir::look(Look::End)]);
        }

        let engine = build_engine(&hir, options, cost.bytes)?;

        // The estimate leaves out the optional accelerators, which have small limits of their own.
        charge.add(engine.memory_usage().saturating_sub(cost.bytes))?;
        Ok(Self { engine, size: cost.bytes })
    }

    /// Returns the estimated size in bytes. At worst, a search takes time in proportion to this size times
    /// the length of the text.
    pub(crate) fn size(&self) -> usize {
        self.size
    }
}

impl Deref for Regex {
    type Target = meta::Regex;

    fn deref(&self) -> &meta::Regex {
        &self.engine
    }
}

fn build_engine(hir: &Hir, options: Options, estimate: usize) -> Result<meta::Regex, Error> {
    // The backtracker is off because its cache grows to 256 KiB for each expression and thread, however
    // small the expression is. The limit on the automaton guards against an estimate that is too low.
    let config = meta::Config::new()
        .backtrack(false)
        .hybrid(options.cache_bytes > 0)
        .hybrid_cache_capacity(options.cache_bytes)
        .onepass_size_limit(Some(ONE_PASS_BYTES_MAX))
        .nfa_size_limit(Some(estimate.saturating_mul(4).saturating_add(64 * KIB)));

    let built = meta::Builder::new().configure(config).build_from_hir(hir);
    built.map_err(|_| Error::Syntax("the expression is too large".to_owned()))
}
