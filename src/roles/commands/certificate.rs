//! `clusterd certificate`.

/// The flags of `clusterd certificate`.
#[derive(clap::Args, Debug)]
pub struct CertificateOptions {}

pub async fn run(_options: CertificateOptions) -> anyhow::Result<i32> {
    anyhow::bail!("not implemented yet")
}
