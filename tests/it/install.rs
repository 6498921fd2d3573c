//! `clusterd install` and `clusterd support-bundle`.
