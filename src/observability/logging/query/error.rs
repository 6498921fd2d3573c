//! Why a text is not a query.

use crate::stdx::budget::Exceeded;
use crate::stdx::regex;

const QUOTING_ADVICE: &str = "to search for AND, OR, NOT or a parenthesis, put it in double quotes";

/// Says what is wrong with a query and how to write it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error("the query is longer than {bytes_max} bytes")]
    TooLong { bytes_max: usize },
    #[error("more than {depth_max} parentheses are nested")]
    TooDeep { depth_max: usize },
    #[error("the query has more than {conditions_max} conditions")]
    TooManyConditions { conditions_max: usize },
    #[error("a word is missing before {before:?}; {QUOTING_ADVICE}")]
    MissingWord { before: String },
    #[error("a word is missing at the end; {QUOTING_ADVICE}")]
    MissingLastWord,
    #[error("a parenthesis is not closed; to search for one, put it in double quotes")]
    UnclosedParenthesis,
    #[error("a double quote is not closed; inside quotes, write one as \\\"")]
    UnclosedQuote,
    #[error("{name}:{word} needs a number; to search for text, put it in double quotes")]
    NotANumber { name: String, word: String },
    #[error("level must be error, warn, info or debug; json.level is the message's own field")]
    UnknownLevel,
    #[error("/{pattern}/ is not a valid regular expression: {error}")]
    InvalidRegex { pattern: String, error: regex::Error },
    #[error(transparent)]
    RegexTooLarge(Exceeded),
}
