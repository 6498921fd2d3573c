//! Sets of completion indexes, stored as sorted intervals and formatted as "0,2-5,7".
//!
//! A Job may have 100,000 indexes, and its status contains them in this format.

use std::fmt;

use crate::reconcile::{CachedPod, Object};

/// The annotation and label with the completion index of an Indexed Job's pod.
pub const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// The completion index of a pod, if it has one.
pub fn pod_completion_index(pod: &CachedPod) -> Option<i32> {
    pod.annotation(INDEX)?.parse().ok().filter(|index| *index >= 0)
}

/// A set of completion indexes of an Indexed Job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompletionIndexSet {
    /// Inclusive index ranges, sorted, neither overlapping nor adjacent.
    intervals: Vec<(i32, i32)>,
}

impl CompletionIndexSet {
    /// Parses the format of `status.completedIndexes`, such as "0,2-5". Invalid parts and indexes not
    /// below `spec.completions` are ignored.
    pub fn parse(text: &str, completions: i32) -> Self {
        let mut all = Self::default();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>())
                && first < completions
            {
                all.insert_interval(first, last.min(completions - 1));
            }
        }
        all
    }

    pub fn insert(&mut self, index: i32) {
        self.insert_interval(index, index);
    }

    fn insert_interval(&mut self, mut first: i32, mut last: i32) {
        let start = self.intervals.partition_point(|it| it.1 < first.saturating_sub(1));
        let mut end = start;
        while let Some(next) = self.intervals.get(end).filter(|it| it.0 <= last.saturating_add(1)) {
            first = first.min(next.0);
            last = last.max(next.1);
            end += 1;
        }
        self.intervals.splice(start..end, [(first, last)]);
    }

    /// Adds all indexes of another set.
    pub fn merge(&mut self, other: &Self) {
        for (first, last) in &other.intervals {
            self.insert_interval(*first, *last);
        }
    }

    pub fn contains(&self, index: i32) -> bool {
        let at = self.intervals.partition_point(|it| it.1 < index);
        self.intervals.get(at).is_some_and(|it| it.0 <= index)
    }

    /// The number of completion indexes in the set.
    pub fn len(&self) -> i32 {
        self.intervals.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The number of completion indexes that are in both sets.
    pub fn intersection_len(&self, other: &Self) -> i32 {
        let mut total = 0;
        for (first, last) in &self.intervals {
            let start = other.intervals.partition_point(|it| it.1 < *first);
            for (from, to) in other.intervals[start..].iter().take_while(|it| it.0 <= *last) {
                total += last.min(to) - first.max(from) + 1;
            }
        }
        total
    }

    /// The first `count` indexes below `completions` that are not in the set.
    pub fn first_missing(&self, count: usize, completions: i32) -> Vec<i32> {
        let mut missing = Vec::with_capacity(count);
        let mut candidate = 0;
        for (first, last) in self.intervals.iter().copied().chain([(completions, completions)]) {
            while candidate < first.min(completions) && missing.len() < count {
                missing.push(candidate);
                candidate += 1;
            }
            candidate = candidate.max(last.saturating_add(1));
        }
        missing
    }
}

impl fmt::Display for CompletionIndexSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.intervals.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match last - first {
                0 => write!(out, "{comma}{first}")?,
                1 => write!(out, "{comma}{first},{last}")?,
                _ => write!(out, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_intervals_are_merged() {
        let mut set = CompletionIndexSet::default();
        for index in [7, 3, 5, 4, 0, 3] {
            set.insert(index);
        }
        assert_eq!(set.to_string(), "0,3-5,7");
        set.insert(6);
        set.insert(1);
        assert_eq!(set.to_string(), "0,1,3-7");
        assert_eq!(set.len(), 7);
        assert!(set.contains(4) && !set.contains(2) && !set.contains(8));
        assert_eq!(CompletionIndexSet::parse("0,1,3-7,oops,9-12", 11).to_string(), "0,1,3-7,9,10");
        assert_eq!(set.first_missing(3, 20), [2, 8, 9]);
        assert_eq!(set.first_missing(9, 9), [2, 8]);
        assert_eq!(set.intersection_len(&CompletionIndexSet::parse("1-4,7-9", 20)), 4);
        assert_eq!(CompletionIndexSet::parse("", 5), CompletionIndexSet::default());
    }
}
