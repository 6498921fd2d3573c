//! `ctl kustomize`: prints the manifests of a kustomization.

use clap::Args;

use crate::cli::ctl::output;
use crate::cli::ctl::resource::kustomize;

/// Arguments of `ctl kustomize`.
#[derive(Args, Clone, Debug)]
pub struct Kustomize {
    /// Directory of the kustomization, and any flags of `kustomize build` [default: .]
    #[arg(value_name = "DIR", trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Kustomize {
    pub async fn run(&self) -> anyhow::Result<i32> {
        output::bytes(&kustomize::render(&self.arguments).await?)?;
        Ok(0)
    }
}
