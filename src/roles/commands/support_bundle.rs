//! `clusterd support-bundle`: collects logs and state for a bug report.

/// The flags of `clusterd support-bundle`.
#[derive(clap::Args, Debug)]
pub struct SupportBundleOptions {}

pub async fn run(_options: SupportBundleOptions) -> anyhow::Result<i32> {
    anyhow::bail!("not implemented yet")
}
