//! `clusterd certificate`: checks and rotates this machine's certificates.

/// The flags of `clusterd certificate`.
#[derive(clap::Args, Debug)]
pub struct CertificateOptions {}

pub async fn run(_options: CertificateOptions) -> anyhow::Result<i32> {
    anyhow::bail!("not implemented yet")
}
