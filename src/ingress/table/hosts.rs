//! A persistent map from host names and wildcards to values.

use std::sync::Arc;

use foldhash::quality::RandomState;
use imbl::shared_ptr::DefaultSharedPtr;

use super::matches::HostMatch;

/// Every request hashes its host once or twice. Each map has a random seed.
type ByName<V> = imbl::GenericHashMap<Arc<str>, Arc<V>, RandomState, DefaultSharedPtr>;

/// A value for each [`HostMatch`]. A clone shares all values, and a change copies only its own.
#[derive(Clone, Default)]
pub(super) struct HostMap<V> {
    exact: ByName<V>,
    one_label: ByName<V>,
    suffix: ByName<V>,
    any: Arc<V>,
}

impl<V: Clone + Default> HostMap<V> {
    /// Changes the value of a host. `change` returns whether the value is still needed.
    pub(super) fn update(&mut self, host: &HostMatch, change: impl FnOnce(&mut V) -> bool) {
        let (map, name) = match host {
            HostMatch::Exact(name) => (&mut self.exact, name),
            HostMatch::OneLabel(name) => (&mut self.one_label, name),
            HostMatch::Suffix(name) => (&mut self.suffix, name),
            HostMatch::Any => {
                change(Arc::make_mut(&mut self.any));
                return;
            }
        };

        if !change(Arc::make_mut(map.entry(name.clone()).or_default())) {
            map.remove(name);
        }
    }

    pub(super) fn get(&self, host: &HostMatch) -> Option<&V> {
        let value = match host {
            HostMatch::Exact(name) => self.exact.get(name),
            HostMatch::OneLabel(name) => self.one_label.get(name),
            HostMatch::Suffix(name) => self.suffix.get(name),
            HostMatch::Any => Some(&self.any),
        };
        value.map(Arc::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (HostMatch, &V)> {
        let exact = self.exact.iter().map(|(name, it)| (HostMatch::Exact(name.clone()), it));
        let one_label =
            self.one_label.iter().map(|(name, it)| (HostMatch::OneLabel(name.clone()), it));
        let suffix = self.suffix.iter().map(|(name, it)| (HostMatch::Suffix(name.clone()), it));

        let all = exact.chain(one_label).chain(suffix).chain([(HostMatch::Any, &self.any)]);
        all.map(|(host, value)| (host, &**value))
    }

    /// Calls `visit` with each value whose key matches `host`, most specific first, until it returns a
    /// result.
    pub(super) fn find_map<'a, T>(
        &'a self,
        host: &str,
        mut visit: impl FnMut(&'a V) -> Option<T>,
    ) -> Option<T> {
        let mut visit_entry = |map: &'a ByName<V>, name: &str| match map.is_empty() {
            true => None,
            false => visit(map.get(name)?),
        };

        if let Some(found) = visit_entry(&self.exact, host) {
            return Some(found);
        }

        if !self.one_label.is_empty() || !self.suffix.is_empty() {
            for (labels_before, (dot, _)) in (1..).zip(host.match_indices('.')) {
                if dot == 0 {
                    break;
                }
                if labels_before == 1
                    && let Some(found) = visit_entry(&self.one_label, &host[dot..])
                {
                    return Some(found);
                }
                if let Some(found) = visit_entry(&self.suffix, &host[dot..]) {
                    return Some(found);
                }
            }
        }

        visit(&self.any)
    }
}
