//! Pod cgroups and in-place resize.
