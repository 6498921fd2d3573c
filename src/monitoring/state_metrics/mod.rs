//! The series of kube-state-metrics.
