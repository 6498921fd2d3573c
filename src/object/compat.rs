//! Released methods that have a successor.

use super::patch::fields::Set;
use super::patch::managed::Entry;

impl Entry {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `display_name`")]
    pub fn shown(&self) -> String {
        self.display_name()
    }
}

impl Set {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `remove_member`")]
    pub fn forget(&mut self, path: &[&str]) {
        self.remove_member(path);
    }
}
