//! Image pulls, image volumes and image garbage collection.
