//! Annotations that stop and restart a pod's containers in place, and give them Compose's hooks.
