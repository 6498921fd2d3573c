//! Stable sorts that share one compiled algorithm.
//!
//! The standard library's sort is compiled again for each closure, at about 7 KB each. These sort positions
//! through a function pointer and then move the items, which is slower per comparison. Use the standard
//! sort on paths that a benchmark measures, and these elsewhere.

use std::cmp::Ordering;

/// Sorts with the same result as the standard `sort_by` and `sort_by_key`.
pub(crate) trait StableSort<T> {
    fn sort_stable_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn sort_stable_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.sort_stable_by(|left, right| key(left).cmp(&key(right)));
    }
}

impl<T> StableSort<T> for [T] {
    fn sort_stable_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order =
            sorted_positions(self.len(), &mut |left, right| compare(&self[left], &self[right]));
        rearrange(order, &mut |left, right| self.swap(left, right));
    }
}

#[inline(never)]
fn sorted_positions(
    length: usize,
    compare: &mut dyn FnMut(usize, usize) -> Ordering,
) -> Vec<usize> {
    let mut order: Vec<usize> = (0..length).collect();
    order.sort_by(|&left, &right| compare(left, right));
    order
}

/// Moves the item at `order[position]` to `position`, with at most one swap per item.
#[inline(never)]
fn rearrange(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        // Follow the cycle, and mark each finished position by making it its own source.
        let mut position = start;
        while order[position] != start {
            let source = order[position];
            swap(position, source);
            order[position] = position;
            position = source;
        }
        order[position] = position;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn the_order_is_that_of_the_standard_stable_sort() {
        let mut random = StdRng::seed_from_u64(1);
        for length in 0..200 {
            // Few keys make many ties, and the position shows whether ties kept their order.
            let mut actual: Vec<(u8, usize)> =
                (0..length).map(|position| (random.random_range(0..8), position)).collect();
            let mut expected = actual.clone();

            actual.sort_stable_by_key(|item| item.0);
            expected.sort_by_key(|item| item.0);
            assert_eq!(actual, expected);
        }
    }
}
