//! A value for one IP family or for both.

use std::fmt;
use std::str::FromStr;

use super::{Family, HasFamily};

/// A value for the primary family, and possibly one for the other. Its text form is `FIRST[,SECOND]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DualStack<T> {
    primary: T,
    secondary: Option<T>,
}

/// The error for a list that does not have at most one value for each family.
#[derive(Debug, thiserror::Error)]
pub enum ParseDualStackError<E> {
    #[error(transparent)]
    Value(E),
    #[error("there are two {0} values: give one, or one for IPv4 and one for IPv6")]
    Repeated(Family),
}

impl<T: HasFamily + Copy> DualStack<T> {
    /// Returns a setting that has a value for only one family.
    pub fn single(primary: T) -> Self {
        Self { primary, secondary: None }
    }

    /// Takes the first value of each family. Returns `None` if there are no values.
    pub fn first_of_each(values: impl IntoIterator<Item = T>) -> Option<Self> {
        let mut values = values.into_iter();
        let primary = values.next()?;
        let secondary = values.find(|value| value.family() != primary.family());

        Some(Self { primary, secondary })
    }

    pub(crate) fn primary(self) -> T {
        self.primary
    }

    pub(crate) fn secondary(self) -> Option<T> {
        self.secondary
    }

    pub(crate) fn get(self, family: Family) -> Option<T> {
        self.iter().find(|value| value.family() == family)
    }

    /// Iterates over the values, the primary one first.
    pub(crate) fn iter(self) -> impl Iterator<Item = T> + Clone {
        std::iter::once(self.primary).chain(self.secondary)
    }

    pub(crate) fn families(self) -> DualStack<Family> {
        self.map(|value| value.family())
    }

    /// Converts each value. `convert` must keep the family.
    pub(crate) fn map<U>(self, mut convert: impl FnMut(T) -> U) -> DualStack<U> {
        DualStack { primary: convert(self.primary), secondary: self.secondary.map(convert) }
    }
}

impl<T: fmt::Display> fmt::Display for DualStack<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.secondary {
            Some(secondary) => write!(out, "{},{secondary}", self.primary),
            None => self.primary.fmt(out),
        }
    }
}

impl<T: HasFamily + Copy + FromStr> FromStr for DualStack<T> {
    type Err = ParseDualStackError<T::Err>;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |item: &str| item.trim().parse::<T>().map_err(ParseDualStackError::Value);
        let mut items = text.split(',');
        let mut parsed = Self::single(parse(items.next().unwrap_or_default())?);

        for item in items {
            let value = parse(item)?;
            if parsed.get(value.family()).is_some() {
                return Err(ParseDualStackError::Repeated(value.family()));
            }

            parsed.secondary = Some(value);
        }

        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn keeps_the_order_of_the_families() {
        let addresses: DualStack<IpAddr> = "fd00::1, 10.0.0.1".parse().unwrap();

        assert_eq!(addresses.families().to_string(), "IPv6,IPv4");
        assert_eq!(addresses.get(Family::V4), addresses.secondary());
        assert_eq!(addresses.to_string(), "fd00::1,10.0.0.1");
    }

    #[test]
    fn refuses_empty_values_and_repeated_families() {
        for text in ["", "10.0.0.1,", "10.0.0.1,10.0.0.2", "10.0.0.1,fd00::1,fd00::2"] {
            assert!(text.parse::<DualStack<IpAddr>>().is_err(), "{text}");
        }
    }
}
