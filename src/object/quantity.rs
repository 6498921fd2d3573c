//! Resource quantities ("100m", "1Gi", "1e3") with nano precision.
//!
//! An `i128` of nano-units holds every quantity that upstream accepts (1n to 2^63-1), so sums and
//! comparisons are exact (apimachinery `api/resource/quantity.go`).

use std::fmt;

const NANOS: i128 = 1_000_000_000;

/// The family of suffixes that a quantity was written in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Format {
    /// Decimal SI suffixes (powers of 1000): n u m k M G T P E.
    DecimalSi,
    /// Binary suffixes (powers of 1024): Ki Mi Gi Ti Pi Ei.
    BinarySi,
    /// Powers of ten: e3, E-2.
    DecimalExponent,
}

/// A resource quantity. Equality and ordering ignore the format.
#[derive(Clone, Copy, Debug)]
pub struct Quantity {
    nanos: i128,
    format: Format,
}

/// Upstream's error message for a malformed quantity.
pub const ERROR_FORMAT: &str =
    "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";

impl Quantity {
    /// The quantity `0`.
    pub const ZERO: Self = Self { nanos: 0, format: Format::DecimalSi };

    /// Parses a quantity. Fractions smaller than 1n are rounded up, as upstream does.
    pub fn parse(text: &str) -> Result<Self, String> {
        let format_error = || ERROR_FORMAT.to_owned();
        let (negative, rest) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            Some(_) => (false, text),
            None => return Err(format_error()),
        };

        let digits_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, suffix) = rest.split_at(digits_end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(format_error());
        }

        let (multiplier, exponent, format) = parse_suffix(suffix).ok_or_else(format_error)?;
        let nanos = to_nanos(whole, fraction, multiplier, exponent);
        Ok(Self { nanos: if negative { -nanos } else { nanos }, format })
    }

    /// Creates a decimal quantity from whole units.
    pub(crate) const fn from_units(units: i64) -> Self {
        Self { nanos: units as i128 * NANOS, format: Format::DecimalSi }
    }

    /// Creates a decimal quantity from thousandths, such as millicores.
    pub const fn from_millis(millis: i64) -> Self {
        Self { nanos: millis as i128 * 1_000_000, format: Format::DecimalSi }
    }

    /// Creates a quantity of bytes that is formatted with binary suffixes.
    pub(crate) const fn from_bytes(bytes: i64) -> Self {
        Self { nanos: bytes as i128 * NANOS, format: Format::BinarySi }
    }

    /// Returns the value in whole units, rounded up.
    pub(crate) fn units(&self) -> i64 {
        saturate_to_i64(div_ceil(self.nanos, NANOS))
    }

    /// Returns the value in thousandths, rounded up.
    pub fn millis(&self) -> i64 {
        saturate_to_i64(div_ceil(self.nanos, 1_000_000))
    }

    /// Returns the value in units as a float, which may lose precision.
    pub fn as_f64(&self) -> f64 {
        self.nanos as f64 / NANOS as f64
    }

    /// Returns whether the quantity is less than zero.
    pub(crate) fn is_negative(&self) -> bool {
        self.nanos < 0
    }

    /// Returns whether the quantity equals zero.
    pub(crate) fn is_zero(&self) -> bool {
        self.nanos == 0
    }

    /// Returns the saturating sum. It has the format of `self`, unless `self` is zero.
    pub(crate) fn plus(&self, other: &Self) -> Self {
        let format = if self.is_zero() { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_add(other.nanos), format }
    }

    /// Returns the saturating difference. It has the format of `self`, unless `self` is zero.
    pub(crate) fn minus(&self, other: &Self) -> Self {
        let format = if self.is_zero() { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_sub(other.nanos), format }
    }

    /// Returns whether the quantity has no fractional part.
    pub(crate) fn is_whole(&self) -> bool {
        self.nanos % NANOS == 0
    }

    /// Returns the canonical form of `text`, or `None` if it is not a quantity.
    pub(crate) fn canonical(text: &str) -> Option<String> {
        Self::parse(text).ok().map(|quantity| quantity.to_string())
    }
}

fn saturate_to_i64(number: i128) -> i64 {
    i64::try_from(number).unwrap_or(if number < 0 { i64::MIN } else { i64::MAX })
}

fn div_ceil(number: i128, by: i128) -> i128 {
    number.div_euclid(by) + i128::from(number.rem_euclid(by) != 0)
}

/// Returns the multiplier, power of ten and format of a suffix.
fn parse_suffix(suffix: &str) -> Option<(i128, i32, Format)> {
    let binary = |shift: u32| Some((1_i128 << shift, 0, Format::BinarySi));
    let decimal = |power: i32| Some((1, power, Format::DecimalSi));
    match suffix {
        "" => decimal(0),
        "n" => decimal(-9),
        "u" => decimal(-6),
        "m" => decimal(-3),
        "k" => decimal(3),
        "M" => decimal(6),
        "G" => decimal(9),
        "T" => decimal(12),
        "P" => decimal(15),
        "E" => decimal(18),
        "Ki" => binary(10),
        "Mi" => binary(20),
        "Gi" => binary(30),
        "Ti" => binary(40),
        "Pi" => binary(50),
        "Ei" => binary(60),
        _ => {
            let exponent = suffix.strip_prefix(['e', 'E'])?;
            let power: i32 = exponent.parse().ok()?;
            Some((1, power, Format::DecimalExponent))
        }
    }
}

/// Computes `whole.fraction * multiplier * 10^exponent` in nano-units, rounded up and capped at
/// upstream's maximum quantity, 2^63-1.
fn to_nanos(whole: &str, fraction: &str, multiplier: i128, exponent: i32) -> i128 {
    const CAP: i128 = i64::MAX as i128 * NANOS;

    let mut mantissa: i128 = 0;
    let mut power = i64::from(exponent) + 9;
    let mut inexact = false;

    // Digits that no longer fit into the mantissa only shift the power and affect rounding.
    let digits = whole.bytes().map(|d| (d, false)).chain(fraction.bytes().map(|d| (d, true)));
    for (digit, fractional) in digits {
        if mantissa < i128::MAX / 1_000 / multiplier.max(1) / 10 {
            mantissa = mantissa * 10 + i128::from(digit - b'0');
            power -= i64::from(fractional);
        } else {
            inexact |= digit != b'0';
            power += i64::from(!fractional);
        }
    }

    mantissa *= multiplier;
    while power > 0 && mantissa != 0 {
        if mantissa > CAP {
            return CAP;
        }
        mantissa *= 10;
        power -= 1;
    }
    while power < 0 && mantissa != 0 {
        inexact |= mantissa % 10 != 0;
        mantissa /= 10;
        power += 1;
    }

    (mantissa + i128::from(inexact)).min(CAP)
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Quantity {
    /// Writes the canonical form: no fraction, and the largest suffix that loses no precision.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return out.write_str("0");
        }

        let whole = self.nanos % NANOS == 0;
        if self.format == Format::BinarySi && whole && self.nanos.abs() / NANOS >= 1024 {
            let mut number = self.nanos / NANOS;
            let mut suffix = "";
            for next in ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"] {
                if number % 1024 != 0 {
                    break;
                }
                number /= 1024;
                suffix = next;
            }
            return write!(out, "{number}{suffix}");
        }

        let mut number = self.nanos;
        let mut power = -9;
        while number % 1000 == 0 && power < 18 {
            number /= 1000;
            power += 3;
        }

        if self.format == Format::DecimalExponent {
            return match power {
                0 => write!(out, "{number}"),
                _ => write!(out, "{number}e{power}"),
            };
        }
        let suffix = match power {
            -9 => "n",
            -6 => "u",
            -3 => "m",
            3 => "k",
            6 => "M",
            9 => "G",
            12 => "T",
            15 => "P",
            18 => "E",
            _ => "",
        };
        write!(out, "{number}{suffix}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_forms_match_upstream() {
        for (text, canonical) in [
            ("0", "0"),
            ("1", "1"),
            ("1000m", "1"),
            ("1500m", "1500m"),
            ("0.5", "500m"),
            ("1024Ki", "1Mi"),
            ("1.5Gi", "1536Mi"),
            ("100", "100"),
            ("1000", "1k"),
            ("1e3", "1e3"),
            ("1e4", "10e3"),
            ("0.0000000001", "1n"),
            ("-1", "-1"),
            ("0.5Ki", "512"),
            ("9223372036854775808", "9223372036854775807"),
        ] {
            assert_eq!(Quantity::canonical(text).as_deref(), Some(canonical), "{text}");
        }
        for text in ["", "1 ", "x", "1.2.3", "1kk", "1ki", "-", "."] {
            assert!(Quantity::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn values_round_up() {
        assert_eq!(Quantity::parse("1m").unwrap().units(), 1);
        assert_eq!(Quantity::parse("100u").unwrap().millis(), 1);
        assert_eq!(Quantity::parse("1Gi").unwrap().units(), 1 << 30);
        assert!(Quantity::parse("1Gi").unwrap() > Quantity::parse("1G").unwrap());
        assert_eq!(Quantity::parse("1").unwrap(), Quantity::parse("1000m").unwrap());
    }
}
