//! Prometheus' durations, and the arithmetic on them that ranges, steps and offsets may use.

use super::operators::Operator;
use super::tokens::{Kind, Token};
use super::{Error, Result, Steps};
use crate::observability::monitoring::scrape;

/// The longest duration, as in Go: about 292 years.
const MILLIS_MAX: i64 = i64::MAX / 1_000_000;

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("invalid duration {0:?}: use a form like 30s, 5m or 1d12h")]
pub(crate) struct InvalidDuration(String);

/// Parses a duration such as `1d12h` or `500ms` into milliseconds.
pub(crate) fn parse_duration(text: &str) -> std::result::Result<i64, InvalidDuration> {
    let millis = scrape::parse_duration(text).and_then(|all| i64::try_from(all.as_millis()).ok());
    let millis = millis.filter(|millis| *millis <= MILLIS_MAX);
    millis.ok_or_else(|| InvalidDuration(text.to_owned()))
}

/// A duration in seconds that may depend on the steps of the query.
#[derive(Clone, Debug)]
pub(super) enum DurationExpr {
    Seconds(f64),
    Step,
    Range,
    Arithmetic(Operator, Box<[Self; 2]>),
    Min(Box<[Self; 2]>),
    Max(Box<[Self; 2]>),
}

impl DurationExpr {
    /// Parses an expression at the start of `tokens`, and advances them.
    pub(super) fn parse(tokens: &mut &[Token<'_>]) -> Result<Self> {
        Self::parse_above(tokens, 0)
    }

    /// Parses one operand with an optional sign, as `offset` takes it.
    pub(super) fn parse_signed(tokens: &mut &[Token<'_>]) -> Result<Self> {
        Self::parse_operand(tokens, u8::MAX)
    }

    /// Parses as long as the operators' precedence is above `precedence`.
    fn parse_above(tokens: &mut &[Token<'_>], precedence: u8) -> Result<Self> {
        let mut left = Self::parse_operand(tokens, 2)?;
        loop {
            let (operator, own, of_right) = match tokens[0].text {
                "+" => (Operator::Add, 1, 1),
                "-" => (Operator::Subtract, 1, 1),
                "*" => (Operator::Multiply, 2, 2),
                "/" => (Operator::Divide, 2, 2),
                "%" => (Operator::Modulo, 2, 2),
                "^" => (Operator::Power, 3, 2),
                _ => return Ok(left),
            };
            if own <= precedence {
                return Ok(left);
            }

            *tokens = &tokens[1..];
            let right = Self::parse_above(tokens, of_right)?;
            left = Self::Arithmetic(operator, Box::new([left, right]));
        }
    }

    fn parse_operand(tokens: &mut &[Token<'_>], sign_precedence: u8) -> Result<Self> {
        let first = tokens[0];
        if first.kind == Kind::End {
            return Err(first.unexpected());
        }

        *tokens = &tokens[1..];
        if let Kind::Number(seconds) = first.kind {
            return Ok(Self::Seconds(seconds));
        }

        let inner = match first.text.to_ascii_lowercase().as_str() {
            "+" => return Self::parse_above(tokens, sign_precedence),
            "-" => {
                let operands = [Self::Seconds(0.0), Self::parse_above(tokens, sign_precedence)?];
                return Ok(Self::Arithmetic(Operator::Subtract, Box::new(operands)));
            }
            "(" => Self::parse(tokens)?,
            "step" => expect(tokens, "(").map(|()| Self::Step)?,
            "range" => expect(tokens, "(").map(|()| Self::Range)?,
            "min_of" => Self::Min(Self::parse_pair(tokens)?),
            "max_of" => Self::Max(Self::parse_pair(tokens)?),
            _ => {
                let found = first.text;
                return Err(first.position.error(format!("expected a duration, found {found:?}")));
            }
        };
        expect(tokens, ")").map(|()| inner)
    }

    fn parse_pair(tokens: &mut &[Token<'_>]) -> Result<Box<[Self; 2]>> {
        expect(tokens, "(")?;
        let first = Self::parse(tokens)?;
        expect(tokens, ",")?;
        Ok(Box::new([first, Self::parse(tokens)?]))
    }

    fn seconds(&self, steps: Steps) -> Result<f64> {
        let both = |pair: &[Self; 2]| Ok((pair[0].seconds(steps)?, pair[1].seconds(steps)?));
        let seconds = match self {
            Self::Seconds(seconds) => *seconds,
            Self::Step => steps.step as f64 / 1000.0,
            Self::Range => (steps.end - steps.start) as f64 / 1000.0,
            Self::Arithmetic(operator, pair) => both(pair).map(|(a, b)| operator.apply(a, b))?,
            Self::Min(pair) => both(pair).map(|(a, b)| a.min(b))?,
            Self::Max(pair) => both(pair).map(|(a, b)| a.max(b))?,
        };

        match seconds.is_finite() {
            true => Ok(seconds),
            false => Err(Error::Invalid("duration is NaN or infinite".to_owned())),
        }
    }

    /// Returns the value in milliseconds.
    pub(super) fn millis(&self, steps: Steps) -> Result<i64> {
        let millis = (self.seconds(steps)? * 1000.0).round();
        match millis.abs() <= MILLIS_MAX as f64 {
            true => Ok(millis as i64),
            false => Err(Error::Invalid("duration is out of range".to_owned())),
        }
    }

    pub(super) fn positive_millis(&self, steps: Steps) -> Result<i64> {
        match self.millis(steps)? {
            ..=0 => Err(Error::Invalid("duration must be greater than 0".to_owned())),
            millis => Ok(millis),
        }
    }
}

/// Advances `tokens` past `symbol`.
pub(super) fn expect(tokens: &mut &[Token<'_>], symbol: &str) -> Result<()> {
    if !tokens[0].is(symbol) {
        return Err(tokens[0].unexpected());
    }
    *tokens = &tokens[1..];
    Ok(())
}
