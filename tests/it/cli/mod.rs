//! Tests of the commands that act on the local host, and of the input that they read.

mod allocator;
mod certificate;
mod host;
mod input;
mod reload;
