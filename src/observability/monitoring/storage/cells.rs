//! The lossless encoding of sample values.
//!
//! Most values are short decimals, so a value is held as an integer and a power of ten, and a cell is the
//! change of that integer. The series of a target are encoded in stripes of 64. A row holds one scrape of
//! a stripe: two bit masks say which series are present and which changed, and only those have a cell.

use super::encoding::Reader;
use super::series::{STALE_NAN, Sample};
use crate::stdx::encoding::varint::{self, unzigzag, zigzag};

/// The number of series in a stripe.
pub(super) const STRIPE_SERIES: usize = 64;

/// The scale of a value that is no short decimal. Its mantissa is its IEEE 754 bits.
const RAW_SCALE: u8 = u8::MAX;
const POWERS_OF_TEN: [f64; 16] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15];
/// Integers below this are exact in an `f64`.
const MANTISSA_MAX: f64 = 9e15;
/// A decimal with more digits is no smaller than the raw bits.
const FRACTION_MANTISSA_MAX: f64 = 1e13;

/// The token that is followed by a scale and a whole mantissa.
const TOKEN_SCALE: u64 = 0;
/// The token that is followed by a time offset and then by another token.
const TOKEN_OFFSET: u64 = 1;
/// Tokens from this one on are the change of the mantissa.
const TOKEN_DELTA: u64 = 2;

/// The flags of a row say which masks differ from the previous row's, and therefore follow.
const HAS_PRESENT_MASK: u8 = 1;
const HAS_CHANGED_MASK: u8 = 2;

/// The last sample of a series, against which the next is encoded.
#[derive(Clone, Copy, Default)]
pub(super) struct CellState {
    mantissa: i64,
    /// The sample's time minus that of its row. It is zero unless the target sends timestamps.
    offset: i32,
    scale: u8,
}

impl CellState {
    pub(super) fn value(&self) -> f64 {
        match POWERS_OF_TEN.get(usize::from(self.scale)) {
            Some(power) => self.mantissa as f64 / power,
            None => f64::from_bits(self.mantissa as u64),
        }
    }

    pub(super) fn encode(&mut self, value: f64, offset: i32, out: &mut Vec<u8>) {
        if offset != self.offset {
            varint::write(out, TOKEN_OFFSET);
            varint::write_signed(out, offset.into());
        }

        let (mantissa, scale) = exact_mantissa(value, self.scale)
            .map(|mantissa| (mantissa, self.scale))
            .or_else(|| shortest_decimal(value))
            .unwrap_or((value.to_bits() as i64, RAW_SCALE));

        match zigzag(mantissa.wrapping_sub(self.mantissa)).checked_add(TOKEN_DELTA) {
            Some(token) if scale == self.scale => varint::write(out, token),
            _ => {
                varint::write(out, TOKEN_SCALE);
                out.push(scale);
                varint::write_signed(out, mantissa);
            }
        }

        *self = Self { mantissa, offset, scale };
    }

    pub(super) fn decode(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        loop {
            match reader.unsigned()? {
                TOKEN_OFFSET => self.offset = i32::try_from(reader.signed()?).ok()?,
                TOKEN_SCALE => {
                    self.scale = reader.byte()?;
                    self.mantissa = reader.signed()?;
                    return Some(());
                }
                token => {
                    self.mantissa = self.mantissa.wrapping_add(unzigzag(token - TOKEN_DELTA));
                    return Some(());
                }
            }
        }
    }
}

/// Returns the integer that gives exactly `value` when it is divided by ten to the power of `scale`.
fn exact_mantissa(value: f64, scale: u8) -> Option<i64> {
    let power = *POWERS_OF_TEN.get(usize::from(scale))?;
    let scaled = Some(value * power).filter(|scaled| scaled.abs() < MANTISSA_MAX)?;
    let mantissa = (scaled + 0.5_f64.copysign(scaled)) as i64;
    ((mantissa as f64 / power).to_bits() == value.to_bits()).then_some(mantissa)
}

fn shortest_decimal(value: f64) -> Option<(i64, u8)> {
    if let Some(whole) = exact_mantissa(value, 0) {
        return Some((whole, 0));
    }

    let fits = |power: &f64| value.abs() * power < FRACTION_MANTISSA_MAX;
    let mut scale = POWERS_OF_TEN.iter().rposition(fits)? as u8;
    let mut mantissa = exact_mantissa(value, scale)?;
    while scale > 0 && mantissa % 10 == 0 {
        mantissa /= 10;
        scale -= 1;
    }
    Some((mantissa, scale))
}

/// Iterates over the positions of the set bits, in ascending order.
pub(super) fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let position = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
        mask &= mask - 1;
        Some(position)
    })
}

/// The samples of a stripe in one scrape.
#[derive(Clone)]
pub(super) struct RowInput {
    pub(super) present: u64,
    pub(super) values: [f64; STRIPE_SERIES],
    pub(super) offsets: [i32; STRIPE_SERIES],
}

impl RowInput {
    pub(super) const EMPTY: Self =
        Self { present: 0, values: [0.0; STRIPE_SERIES], offsets: [0; STRIPE_SERIES] };
}

/// The state of a stripe after its last row, which both encoding and decoding keep.
#[derive(Clone)]
pub(super) struct StripeState {
    cells: [CellState; STRIPE_SERIES],
    present: u64,
    changed: u64,
}

impl Default for StripeState {
    fn default() -> Self {
        Self { cells: [CellState::default(); STRIPE_SERIES], present: 0, changed: 0 }
    }
}

impl StripeState {
    /// Adds a stale marker for each series in `ended`. As in Prometheus, a series with its own timestamps
    /// gets none.
    pub(super) fn add_stale_markers(&self, ended: u64, row: &mut RowInput) {
        for index in set_bits(ended).filter(|index| self.cells[*index].offset == 0) {
            row.values[index] = STALE_NAN;
            row.present |= 1 << index;
        }
    }

    pub(super) fn encode_row(&mut self, row: &RowInput, out: &mut Vec<u8>) {
        let mut changed = 0_u64;
        for index in set_bits(row.present) {
            let cell = &self.cells[index];
            let is_changed = cell.value().to_bits() != row.values[index].to_bits()
                || cell.offset != row.offsets[index];
            changed |= u64::from(is_changed) << index;
        }

        let flags_position = out.len();
        out.push(0);
        for (flag, old, new) in [
            (HAS_PRESENT_MASK, &mut self.present, row.present),
            (HAS_CHANGED_MASK, &mut self.changed, changed),
        ] {
            if std::mem::replace(old, new) != new {
                out[flags_position] |= flag;
                out.extend_from_slice(&new.to_le_bytes());
            }
        }

        for index in set_bits(changed) {
            self.cells[index].encode(row.values[index], row.offsets[index], out);
        }
    }

    /// Reads the next row, and returns the mask of the series that have a sample in it.
    pub(super) fn decode_row(&mut self, reader: &mut Reader<'_>) -> Option<u64> {
        let flags = reader.byte()?;
        if flags & HAS_PRESENT_MASK != 0 {
            self.present = u64::from_le_bytes(reader.array()?);
        }
        if flags & HAS_CHANGED_MASK != 0 {
            self.changed = u64::from_le_bytes(reader.array()?);
        }

        for index in set_bits(self.changed) {
            self.cells[index].decode(reader)?;
        }
        Some(self.present)
    }

    /// Returns a series' sample in the last row, whose time is `row_time`.
    pub(super) fn sample(&self, index: usize, row_time: i64) -> Sample {
        let cell = &self.cells[index];
        Sample { time: row_time.saturating_add(cell.offset.into()), value: cell.value() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_value() -> impl Strategy<Value = f64> {
        let special = [0.0, -0.0, f64::NAN, STALE_NAN, f64::INFINITY, f64::MIN_POSITIVE, 9e15];
        prop_oneof![
            any::<u64>().prop_map(f64::from_bits),
            (any::<i32>(), 0..12).prop_map(|(whole, scale)| f64::from(whole) / 10_f64.powi(scale)),
            any::<i64>().prop_map(|whole| whole as f64),
            proptest::sample::select(special.to_vec()),
        ]
    }

    proptest! {
        #[test]
        fn every_value_keeps_its_bits(
            cells in proptest::collection::vec((any_value(), -1..2_i32), 1..50)
        ) {
            let mut bytes = Vec::new();
            let mut state = CellState::default();
            cells.iter().for_each(|(value, offset)| state.encode(*value, *offset, &mut bytes));
            let mut reader = Reader(&bytes);
            let mut state = CellState::default();
            for (value, offset) in cells {
                state.decode(&mut reader).unwrap();
                prop_assert_eq!((state.value().to_bits(), state.offset), (value.to_bits(), offset));
            }
        }
    }

    #[test]
    fn an_unchanged_row_takes_one_byte_and_a_small_step_one_more() {
        let mut state = StripeState::default();
        let mut row = RowInput::EMPTY;
        row.present = u64::MAX;
        row.values = [1234.56; STRIPE_SERIES];
        let sizes = [1234.56, 1234.56, 1234.56, 1234.6, 1234.75].map(|first| {
            let mut bytes = Vec::new();
            row.values[0] = first;
            state.encode_row(&row, &mut bytes);
            bytes.len()
        });
        assert_eq!((sizes[2], sizes[4]), (1, 2));
    }
}
