//! The pods of one-off commands, which have a service's settings but are none of its instances.
