//! Counts of work on the current thread, with which tests check costs without a clock. They do nothing in
//! other builds.

#[derive(Clone, Copy)]
pub(crate) enum Counter {
    /// Objects that queries of informer caches have looked at.
    ObjectsVisited,
    /// Objects that informers have read from a list or watch.
    ObjectsDecoded,
    SharedPartsDecoded,
    WholePodsDecoded,
    PodMetadataCopied,
    EncodedObjectsDecoded,
}

#[cfg(test)]
thread_local! {
    static COUNTS: std::cell::RefCell<[usize; 6]> = const { std::cell::RefCell::new([0; 6]) };
}

#[cfg(test)]
pub(super) fn count(counter: Counter, number: usize) {
    COUNTS.with_borrow_mut(|counts| counts[counter as usize] += number);
}

#[cfg(not(test))]
pub(super) fn count(_: Counter, _: usize) {}

/// Returns a count and resets it.
#[cfg(test)]
pub(crate) fn take(counter: Counter) -> usize {
    COUNTS.with_borrow_mut(|counts| std::mem::take(&mut counts[counter as usize]))
}
