//! `clusterd install`: installs a server or an agent as a systemd service.

/// The flags of `clusterd install`.
#[derive(clap::Args, Debug)]
pub struct InstallOptions {}

pub async fn run(_options: InstallOptions) -> anyhow::Result<i32> {
    anyhow::bail!("not implemented yet")
}
